/* The workers of each DistributedSystem's namespace, on the Services tab. */
import { code, h, keep } from "./dom.js";
import { counted, since } from "./format.js";
import { t } from "./language.js";
import { readableStateName } from "./names.js";
import { chrootLabel, columns, matches, serviceId } from "./parts.js";

const identity = (w) =>
  h("span", {}, h("p.cut", { title: w.name }, code(w.label)), h("p.small.quiet.cut", { title: w.address }, w.address));

const health = (w) =>
  h(
    "span.small",
    {},
    h(w.health === "serving" ? "p" : "p.look", {}, h(w.health === "serving" ? "span.dot.good" : "span.dot.look"), t(w.health)),
    w.reports.map((r) => h("p.look.cut", { title: r.reason }, t("no response to {0}", r.caller))),
    w.started_ms > 0 && h("p.quiet", {}, t("up {0}", since(w.started_ms, true))),
  );

const handler = (w) =>
  h("span.small", {}, h("p.cut", { title: w.handler }, w.handler || "–"), w.synod && h("p.quiet", {}, "synod " + w.synod));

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
  [[w.health, w.reports, w.started_ms], () => health(w)],
  [[w.handler, w.synod], () => handler(w)],
  [[w.running, w.concurrency], () => slots(w)],
  [[w.handled], () => count(t("handled"), w.handled)],
  [[w.failed], () => count(t("failed"), w.failed)],
];

const frame = (namespace) =>
  h(
    "section.service",
    {},
    h("h2", {}, readableStateName(namespace.name), chrootLabel(namespace)),
    h(".sheet", {}, columns("worker", "worker", "health", "handler", "running", "handled", "failed"), h("div.workers"), h("p.none")),
  );

const fill = (section, { workers, is_down }) => {
  const part = (name) => section.querySelector(name);
  const rows = keep(part(".workers"), workers.map((w) => w.name), String, () => h(".row.worker"));
  workers.forEach((w, n) => {
    const made = cells(w);
    keep(rows.children[n], made.map(([data], place) => [place, data]), ([place]) => place, ([place]) => made[place][1]());
  });
  part(".cols.worker").hidden = rows.hidden = !workers.length;
  part(".none").hidden = workers.length > 0;
  part(".none").textContent = t(is_down ? "No workers are running." : "You may not see the workers of this namespace.");
};

/** Show the namespaces that match the search in `list`. Returns their number. */
export const showWorkers = (list, namespaces) => {
  const texts = (n) => [readableStateName(n.name), n.chroot, ...n.workers.flatMap((w) => [w.label, w.address, w.handler])];
  const found = new Map(namespaces.filter((n) => matches(...texts(n))).map((n) => [serviceId(n), n]));
  keep(list, [...found.keys()], String, (id) => frame(found.get(id)));
  [...found.values()].forEach((namespace, n) => fill(list.children[n], namespace));
  list.hidden = !found.size;
  return found.size;
};
