/* The workers of each DistributedSystem's namespace, on the Services tab. */
import { code, h, keep } from "./dom.js";
import { counted, since } from "./format.js";
import { t } from "./language.js";
import { readableStateName } from "./names.js";
import { chrootLabel, columns, matches, serviceId } from "./parts.js";
import { operationTraffic } from "./traffic.js";

const identity = (w) =>
  h("span", {}, h("p.cut", { title: w.name }, code(w.label)), h("p.small.quiet.cut", { title: w.address }, w.address));

const isHealthy = (w) => w.health === "serving" && !w.failing.length;

const health = (w) =>
  h(
    "span.small",
    {},
    h(isHealthy(w) ? "p" : "p.look", {}, h(isHealthy(w) ? "span.dot.good" : "span.dot.look"), t(w.health)),
    w.failing.map((f) => h("p.act.cut", { title: f.causes.join(", ") }, t("failing in {0}", f.operation))),
    w.reports.map((r) => h("p.look.cut", { title: r.reason }, t("no response to {0}", r.caller))),
    w.started_ms > 0 && h("p.quiet", {}, t("up {0}", since(w.started_ms, true))),
  );

const operationNames = (w) => w.operations.map((o) => o.name).join(", ") || w.handler;

const handler = (w) => {
  const limits = w.operations.map((o) => `${o.name}: ${o.concurrency}`).join("\n");
  const versions = [w.version, w.synod && "synod " + w.synod].filter(Boolean).join(" · ");
  return h(
    "span.small",
    {},
    h("p.cut", { title: limits || w.handler }, operationNames(w) || "–"),
    versions && h("p.quiet.cut", { title: versions }, versions),
  );
};

const slots = (w) =>
  h(
    "span.gauge.small",
    {},
    h("p", {}, h("span.label.quiet", {}, t("running"), " "), `${w.running ?? "–"} / ${w.concurrency}`),
    h("progress", { value: w.running ?? 0, max: w.concurrency, "aria-label": t("running") }),
  );

const count = (name, number) =>
  h("span.gauge.right.small", {}, h("span.label.quiet", {}, name, " "), number === null ? "–" : counted(number));

/** Each cell is rebuilt only if its own data changes, so a changing load never ends the selection of an address. */
const cells = (w) => [
  [[w.label, w.address], () => identity(w)],
  [[w.health, w.failing.map((f) => [f.operation, f.causes]), w.reports, w.started_ms], () => health(w)],
  [[w.handler, w.operations, w.version, w.synod], () => handler(w)],
  [[w.running, w.concurrency], () => slots(w)],
  [[w.handled], () => count(t("handled"), w.handled)],
  [[w.failed], () => count(t("failed"), w.failed)],
];

const trafficUpdates = new WeakMap(); // by the sections

const frame = (namespace) => {
  const [traffic, updateTraffic] = operationTraffic();
  const head = columns("worker", "worker", "health", "operations", "running", "handled", "failed");
  const section = h(
    "section.service",
    {},
    h("h2", {}, readableStateName(namespace.name), chrootLabel(namespace)),
    h(".sheet", {}, head, h("div.workers"), h("p.none"), h("p.unserved.pad.small.act")),
    traffic,
  );
  trafficUpdates.set(section, updateTraffic);
  return section;
};

const unserved = ({ is_down, unserved_callers, missing_operations }) =>
  is_down
    ? t("These callers find no worker: {0}", unserved_callers.join(", "))
    : t("These callers find no worker with the operation {0}: {1}", missing_operations.join(", "), unserved_callers.join(", "));

const fill = (section, namespace) => {
  const { workers, is_down } = namespace;
  const part = (name) => section.querySelector(name);
  const rows = keep(part(".workers"), workers.map((w) => w.name), String, () => h(".row.worker"));
  workers.forEach((w, n) => {
    const made = cells(w);
    keep(rows.children[n], made.map(([data], place) => [place, data]), ([place]) => place, ([place]) => made[place][1]());
  });
  part(".cols.worker").hidden = rows.hidden = !workers.length;
  part(".none").hidden = workers.length > 0;
  part(".none").textContent = t(is_down ? "No workers are running." : "You may not see the workers of this namespace.");
  part(".unserved").hidden = !namespace.unserved_callers.length;
  part(".unserved").textContent = unserved(namespace);
  trafficUpdates.get(section)(namespace);
};

/** Show the namespaces that match the search in `list`. Returns their number. */
export const showWorkers = (list, namespaces) => {
  const texts = (n) => [readableStateName(n.name), n.chroot, ...n.workers.flatMap((w) => [w.label, w.address, operationNames(w), w.version])];
  const found = new Map(namespaces.filter((n) => matches(...texts(n))).map((n) => [serviceId(n), n]));
  keep(list, [...found.keys()], String, (id) => frame(found.get(id)));
  [...found.values()].forEach((namespace, n) => fill(list.children[n], namespace));
  list.hidden = !found.size;
  return found.size;
};
