/* The graphs of the last minutes. The replica keeps the cell's samples, and sends only those that are new. The samples of
   services are kept here, because instances report only while someone looks. */
import { h } from "./dom.js";
import { counted, moment, now, rounded, span } from "./format.js";
import { t } from "./language.js";
import { readableStateName } from "./names.js";
import { serviceId } from "./parts.js";

const MINUTE_MS = 60_000;
const WINDOW_MS_MAX = 10 * MINUTE_MS; // as long as the replica keeps samples
const GAP_MS = 10_000; // samples that are further apart are not connected: the replica was down or frozen
const WIDTH = 600; // of the drawing, which is stretched to fit
const HEIGHT = 100;

let cellSamples = [];
const serviceSamples = new Map();

/** The query string that asks for the samples that are missing here. */
export const missingSamples = () => "?after=" + (cellSamples.at(-1)?.at_ms ?? 0);

const extended = (samples, added) => {
  if (!added.length) return samples;
  const oldest = added.at(-1).at_ms - WINDOW_MS_MAX;
  return [...samples.filter((s) => s.at_ms > oldest && s.at_ms < added[0].at_ms), ...added];
};

/** Add a sample for each service that has reported. */
export const sampleTraffic = (services) => {
  for (const service of services.filter((s) => s.traffic)) {
    const id = serviceId(service);
    serviceSamples.set(id, extended(serviceSamples.get(id) ?? [], [{ ...service.traffic, at_ms: now() }]));
  }
};

const svg = (tag, attributes, ...children) => {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(9));
  return element;
};

/* ---- scales ---- */
const timeAxis = (samples) => {
  const end = samples.at(-1)?.at_ms ?? 0;
  const covered = end - (samples[0]?.at_ms ?? end);
  const length = Math.max(1, Math.ceil(covered / MINUTE_MS)) * MINUTE_MS;
  return { samples, end, length, x: (at) => +(WIDTH * (1 - (end - at) / length)).toFixed(1) };
};

/** A round number above the largest value, whose half is round too. */
const ceiling = (largest) => {
  const power = 10 ** Math.floor(Math.log10(Math.max(largest, 1)));
  return [1, 2, 3, 4, 6, 8, 10, 20].map((n) => n * power).find((n) => n >= 1.05 * largest);
};

/** Split the samples into stretches of neighbors that pass a test. */
const stretches = (samples, passes) => {
  const found = [];
  samples.forEach((sample, i) => {
    if (!passes(sample)) return;
    const before = samples[i - 1];
    if (before && passes(before) && sample.at_ms - before.at_ms < GAP_MS) found.at(-1).push(sample);
    else found.push([sample]);
  });
  return found;
};

/** The runs of samples that have a value. A latency has none in an idle second, which does not interrupt its line. */
const runs = (samples, key, isSparse) => {
  const hasValue = (s) => s[key] !== null;
  if (!isSparse) return stretches(samples, hasValue);
  return stretches(samples, () => true)
    .map((run) => run.filter(hasValue))
    .filter((run) => run.length);
};

const vertical = (kind, x) => svg("path", { class: kind, d: `M${x},0V${HEIGHT}` });

/* ---- what a graph draws: the labels of its vertical axis, its shapes, and its reading for one sample ---- */
const lines = (series, unit) => (axis, sample) => {
  const top = ceiling(Math.max(0, ...series.flatMap(({ key }) => axis.samples.map((s) => s[key] ?? 0))));
  const shapes = series.map(({ key, kind, isSparse }) =>
    runs(axis.samples, key, isSparse).map((run) => {
      const points = run.map((s) => `${axis.x(s.at_ms)},${(HEIGHT * (1 - s[key] / top)).toFixed(1)}`);
      const line = `M${points.join("L")}h0`; // h0 makes a dot of a single sample
      const area = svg("path", { class: "area", d: `${line}V${HEIGHT}H${axis.x(run[0].at_ms)}Z` });
      return [kind === "first" ? area : [], svg("path", { class: "curve " + kind, d: line })];
    }),
  );
  return {
    labels: h(
      ".scale",
      {},
      [top, top / 2, 0].map((n) => h("span", {}, counted(n))),
    ),
    shapes: [
      svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0,${y}H${WIDTH}`).join("") }),
      shapes,
    ],
    reading: series.map(({ key, kind, name }) => {
      const value = sample?.[key] ?? null;
      const legend = name && h("span.legend." + kind, {}, name);
      return h("span", {}, h("b", {}, value === null ? "–" : rounded(value)), " ", unit, legend);
    }),
  };
};

/** A lane for each replica, which is filled while that replica is the leader. */
const leaders = (replicas) => (axis, sample, isPointedAt) => {
  const { samples } = axis;
  const known = [...replicas.filter((r) => r.member !== "observer").map((r) => r.id), ...samples.map((s) => s.leader)];
  const ids = [...new Set(known)].filter((id) => id !== null).sort((a, b) => a - b);
  const elections = samples.reduce((sum, s) => sum + s.elections, 0);
  // The first leader that a replica sees is not counted as an election, so the count begins after it.
  const first = samples.find((s) => s.leader);
  const countedMs = axis.end - ((first?.elections === 0 ? first : samples[0])?.at_ms ?? axis.end);
  const shapes = ids.map((id, lane) => {
    const y = (HEIGHT * (lane + 0.5)) / ids.length;
    const terms = stretches(samples, (s) => s.leader === id).map((run) => {
      const before = samples[samples.indexOf(run[0]) - 1];
      const start = before?.leader && run[0].at_ms - before.at_ms < GAP_MS ? before : run[0];
      return `M${axis.x(start.at_ms)},${y}H${Math.max(axis.x(start.at_ms) + 2, axis.x(run.at(-1).at_ms))}`;
    });
    return [
      svg("path", { class: "lane", d: `M0,${y}H${WIDTH}` }),
      svg("path", { class: "lane leads", d: terms.join("") }),
    ];
  });
  const pointed = sample?.leader ? t("Replica {0} is the leader.", sample.leader) : t("no leader");
  return {
    labels: h(
      ".scale.lanes",
      {},
      ids.map((id) => h("span", {}, "#" + id)),
    ),
    shapes,
    reading: h(
      "span",
      {},
      h("b", {}, String(isPointedAt ? (sample?.elections ?? 0) : elections)),
      " ",
      isPointedAt ? pointed : t("in the last {0}", span(countedMs)),
    ),
  };
};

const figure = (title, scope, draw, axis, pointedAt) => {
  const { samples } = axis;
  const sample = pointedAt ?? samples.at(-1);
  const { labels, shapes, reading } = draw(axis, sample, Boolean(pointedAt));
  const elections = samples.flatMap((s, i) =>
    s.elections ? vertical("election", axis.x((samples[i - 1] ?? s).at_ms)) : [],
  );
  const cursor = pointedAt ? vertical("cursor", axis.x(pointedAt.at_ms)) : [];
  const box = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" };
  return [
    h("figcaption", {}, h("h3", {}, title), h("span.small.quiet.cut", { title: scope }, scope)),
    h("p.reading", {}, reading),
    h(
      ".plot",
      {},
      labels,
      svg("svg", box, shapes, elections, cursor),
      h(
        ".times",
        {},
        h("span", {}, t("{0} ago", span(axis.length, true))),
        h("span", {}, pointedAt ? moment(pointedAt.at_ms) : t("now")),
      ),
    ),
  ];
};

/** Make three graphs with one time axis. Returns their element, and the function that draws samples in them. */
const graphRow = () => {
  const figures = [h("figure.graph"), h("figure.graph"), h("figure.graph")];
  let [samples, described] = [[], []];
  let pointer = null; // as a share of the time axis
  const draw = () => {
    const axis = timeAxis(samples);
    const at = axis.end - (1 - pointer) * axis.length;
    const pointedAt = pointer === null ? undefined : samples.find((s) => s.at_ms >= at);
    described.forEach((graph, i) => figures[i].replaceChildren(...figure(...graph, axis, pointedAt)));
  };
  const point = (event) => {
    const box = event.currentTarget.querySelector("svg")?.getBoundingClientRect();
    const isInside = box && event.type === "pointermove" && event.pointerType === "mouse";
    pointer = isInside ? Math.max(0, Math.min(1, (event.clientX - box.left) / box.width)) : null;
    draw();
  };
  for (const one of figures) for (const type of ["pointermove", "pointerleave"]) one.addEventListener(type, point);
  const update = (...given) => {
    [samples, described] = given;
    draw();
  };
  return [h(".graphs", {}, figures), update];
};

const pair = (first, second, isSparse) =>
  [first, second].map(([key, name], i) => ({ key, name, isSparse, kind: i ? "second" : "first" }));

/** Returns the cell's graphs, and the function that updates them with a response of /page/now. */
export const cellGraphs = () => {
  const [element, draw] = graphRow();
  const latencies = pair(["request_ms", t("requests")], ["sync_ms", t("disk sync")], true);
  const update = (cell) => {
    cellSamples = extended(cellSamples, cell.history ?? []);
    draw(cellSamples, [
      [t("Writes"), t("whole cell"), lines([{ key: "writes_per_s", kind: "first" }], t("per second"))],
      [t("Mean latency"), t("this replica"), lines(latencies, "ms")],
      [t("Elections"), t("leader over time"), leaders(cell.replicas)],
    ]);
  };
  return [element, update];
};

/** Returns the graphs of a service or of a namespace's workers, and the function that draws those of the given one. */
export const serviceGraphs = () => {
  const [element, draw] = graphRow();
  const update = (service) => {
    const name = readableStateName(service.name);
    draw(serviceSamples.get(serviceId(service)) ?? [], [
      [t("Requests"), name, lines([{ key: "rate", kind: "first" }], t("per second"))],
      [t("Latency"), name, lines(pair(["p50_ms", t("median")], ["p99_ms", "p99"], true), "ms")],
      service.traffic?.restart_rate === undefined
        ? [t("Errors"), name, lines([{ key: "error_rate", kind: "first" }], t("per second"))]
        : [t("Errors and restarts"), name, lines(pair(["error_rate", t("errors")], ["restart_rate", t("restarts")]), "/s")],
    ]);
  };
  return [element, update];
};
