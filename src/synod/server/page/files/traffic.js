/* What instances and workers report about their requests: graphs, routes or operations, and the most contended records. */
import { code, h, keep } from "./dom.js";
import { counted, rounded } from "./format.js";
import { sampleTraffic, serviceGraphs } from "./graphs.js";
import { t } from "./language.js";
import { columns, nameWithChroot, options, serviceId } from "./parts.js";

const ROUTES_MAX = 10; // until the viewer asks for all

const cell = (label, ...content) => h("span.right", { "data-label": label }, content);

const rate = (label, perSecond, total, kind = "") =>
  cell(label, h("span" + (perSecond > 0 ? kind : ""), {}, rounded(perSecond)), h("span.quiet", {}, ` (${counted(total)})`));

const latency = (label, ms) => cell(label, ms === null ? "–" : ms < 10_000 ? rounded(ms) + " ms" : rounded(ms / 1_000) + " s");

const nameOf = (r) => r.method + " " + r.route;

const routeRow = (r) =>
  h(
    ".row.route.small",
    {},
    h("span.cut", { title: r.route }, r.isOverloaded && [h("span.badge.look", {}, t("overloaded")), " "], r.method === "*" && r.route === "other" ? t("requests without a route") : code(nameOf(r))),
    rate(t("requests/s"), r.rate, r.requests),
    rate(t("errors/s"), r.error_rate, r.errors, ".act"),
    rate(t("restarts/s"), r.restart_rate, r.restarts, ".look"),
    latency(t("median"), r.p50_ms),
    latency("p99", r.p99_ms),
  );

const keyRow = (k) =>
  h(
    ".row.contended.small",
    {},
    h("span", {}, h("code.cut", { title: k.key }, k.key), k.isOverloaded && h("span.badge.look", {}, t("overloaded"))),
    cell(t("waits"), counted(k.waits)),
    cell(t("restarts"), counted(k.restarts)),
    cell(t("refusals"), h(k.refusals ? "span.act" : "span", {}, counted(k.refusals))),
  );

/** Returns the part of a service's section on the Services tab, and the function that fills it. */
export const traffic = () => {
  const [graphs, updateGraphs] = serviceGraphs();
  const [routes, keys] = [h("div"), h("div")];
  let [isComplete, latest] = [false, null];
  const showAll = () => {
    isComplete = true;
    update(latest);
  };
  const more = h("button.link", { type: "button", onclick: showAll });
  const period = t("Rates and latencies cover the last 30 s. The totals of the running instances are in parentheses.");
  const routeHead = columns("route", "route", "requests/s", "errors/s", "restarts/s", "median", "p99");
  const keyHead = columns("contended", "contended record", "waits", "restarts", "refusals");
  const contention = h(".sheet", {}, keyHead, keys, h("p.pad.small.quiet", {}, t("The counts cover the last 5 to 10 minutes.")));
  const element = h(".traffic", {}, graphs, h(".sheet", {}, routeHead, routes, h("p.pad.small.quiet", {}, period, " ", more)), contention);
  const update = (service) => {
    const { routes: all = [], contended = [], overloads = [] } = (latest = service);
    element.hidden = !all.length && !contended.length;
    if (element.hidden) return;
    updateGraphs(service);
    const overloaded = new Set(service.instances.flatMap((i) => i.route_overloads ?? []).map((one) => one.route));
    const rows = all.map((r) => ({ ...r, isOverloaded: overloaded.has(nameOf(r)) }));
    keep(routes, rows.filter((r, at) => isComplete || at < ROUTES_MAX || r.isOverloaded), nameOf, routeRow);
    more.hidden = isComplete || all.length <= ROUTES_MAX;
    more.textContent = t("Show all {0} routes", all.length);
    contention.hidden = !contended.length;
    const marked = contended.map((k) => ({ ...k, isOverloaded: overloads.some((one) => one.key === k.key) }));
    keep(keys, marked, (k) => k.key, keyRow);
  };
  return [element, update];
};

const operationRow = (o) =>
  h(
    ".row.route.small",
    {},
    h("span.cut", { title: o.name }, code(o.name)),
    rate(t("requests/s"), o.rate, o.requests),
    rate(t("errors/s"), o.error_rate, o.errors, ".act"),
    cell(t("bad input"), h("span.quiet", {}, `(${counted(o.client_errors)})`)),
    latency(t("median"), o.p50_ms),
    latency("p99", o.p99_ms),
  );

/** Returns the part of a namespace's section on the Services tab, and the function that fills it. */
export const operationTraffic = () => {
  const [graphs, updateGraphs] = serviceGraphs();
  const rows = h("div");
  const head = columns("route", "operation", "requests/s", "errors/s", "bad input", "median", "p99");
  const period = t("Rates and latencies cover the last 30 s. The totals of the running workers are in parentheses.");
  const element = h(".traffic", {}, graphs, h(".sheet", {}, head, rows, h("p.pad.small.quiet", {}, period)));
  const update = (namespace) => {
    element.hidden = !namespace.operations.length;
    if (element.hidden) return;
    updateGraphs(namespace);
    keep(rows, namespace.operations, (o) => o.name, operationRow);
  };
  return [element, update];
};

let chosen = ""; // the service whose graphs the Overview shows

/** Returns the Overview's graphs of one service, and the function that fills them, given all services with traffic. */
export const trafficOverview = () => {
  const [graphs, updateGraphs] = serviceGraphs();
  let services = [];
  const draw = (id) => {
    const service = services.find((s) => serviceId(s) === id) ?? services.reduce((a, b) => (b.traffic.rate > a.traffic.rate ? b : a));
    chosen = serviceId(service);
    options(choice, services.map((s) => [serviceId(s), nameWithChroot(s)]), chosen);
    updateGraphs(service);
  };
  const choice = h("select", { "aria-label": t("service"), onchange: (e) => draw(e.target.value) });
  const section = h("section.service-graphs", {}, h("h2", {}, t("Requests"), choice), graphs);
  const update = (reported) => {
    sampleTraffic((services = reported));
    section.hidden = !services.length;
    choice.hidden = services.length < 2;
    if (services.length) draw(chosen);
  };
  return [section, update];
};
