/* The Services tab. */
import { operate } from "./api.js";
import { ask } from "./dialog.js";
import { code, h, keep } from "./dom.js";
import { counted, since, span } from "./format.js";
import { sampleTraffic } from "./graphs.js";
import { t } from "./language.js";
import { button, chrootLabel, chrootOf, columns, heading, matches, nothing, search, serviceId, withNested } from "./parts.js";
import { traffic } from "./traffic.js";
import { showWorkers } from "./workers.js";

const labelOf = (i) => i.process || i.address || i.name;

/** Who gets the requests and the shards of an instance that is drained. */
const successors = (service, i) => {
  const others = service.instances.filter((o) => o !== i && o.weight > 0);
  if (!others.length)
    return [t("No other instance is serving, so this instance keeps receiving requests until another one starts.")];
  return [
    t("Callers send new requests to other instances. Requests in flight finish normally."),
    t(others.length === 1 ? "1 other instance is serving." : "{0} other instances are serving.", others.length),
    i.shards > 0 &&
      others.some((o) => o.shards !== null) &&
      t("Other instances take over its {0} shards as the requests in flight finish.", i.shards),
  ];
};

const drain = (service, i, undo) => {
  const name = code(labelOf(i));
  // The address names both of its entries: the one for callers, and the one for keys.
  const asked = { service: service.name, chroot: chrootOf(service), instance: i.address || i.name, undo };
  if (undo)
    ask(
      t("Resume {0}?", name),
      [
        t("The instance receives new requests immediately, with its configured weight."),
        i.shards !== null && t("It owns a share of the keys again."),
      ],
      "Resume",
      (why) => operate("drain", { ...asked, why }),
    );
  else
    ask(
      t("Drain {0}?", name),
      [
        ...successors(service, i),
        i.in_flight > 0 && t("Requests in flight: {0}.", i.in_flight),
        t("The instance stays drained until you resume it or restart it."),
      ],
      "Drain",
      (why) => operate("drain", { ...asked, why }),
    );
};

const identity = (i) =>
  h(
    "span",
    {},
    h("p.cut", { title: i.name }, code(labelOf(i))),
    h(
      "p.small.quiet.cut",
      { title: i.address },
      [i.public_address === labelOf(i) ? "" : i.public_address, i.zone].filter(Boolean).join(" · "),
    ),
  );

/** An instance that loads its tables has weight 0, like one that drains. */
const healthOf = (i, service) =>
  ["serving", "draining"].includes(i.health) && service.loading?.some((load) => load.name === i.name) ? "loading its tables" : i.health;

const health = (i, service) =>
  h(
    "span.small",
    {},
    h(
      healthOf(i, service) === "serving" ? "p" : "p.look",
      {},
      h(healthOf(i, service) === "serving" ? "span.dot.good" : "span.dot.look"),
      i.drained && i.health !== "stalled" ? t("drained by {0}", i.drained.by || t("an operator")) : t(healthOf(i, service)),
      i.drained?.why && ": " + i.drained.why,
    ),
    i.health === "unreachable" && h("p.look", {}, code(i.address)),
    i.avoided_by > 0 && h("p.look", {}, t("avoided by {0} of {1} callers", i.avoided_by, service.callers)),
    h(
      "p.quiet",
      {},
      t("up {0}", since(i.started_ms, true)),
      i.weight > 0 && i.weight !== 100 && [" · ", t("weight {0}", Math.round(i.weight))],
    ),
  );

const version = (i) =>
  h(
    "span.small",
    {},
    h("p.cut", { title: i.version }, i.version || "–"),
    i.synod && h("p.quiet", {}, "synod " + i.synod),
  );

/** A number, and its share of the whole service as a bar. */
const share = (text, part, name) =>
  h(
    "span.gauge.small",
    {},
    h(
      "p",
      {},
      h("span.label.quiet", {}, name, " "),
      text ?? "–",
      part !== null && h("span.quiet", {}, ` · ${Math.round(100 * part)}%`),
    ),
    part !== null && h("progress", { value: part, max: 1, "aria-label": name }),
  );

/** The cells of an instance. Each is rebuilt only if its own data changes, so a changing rate never replaces the button. */
const cells = (service, i, act) => [
  [[labelOf(i), i.public_address, i.zone], () => identity(i)],
  [
    [healthOf(i, service), i.drained, i.avoided_by, i.avoided_by && service.callers, i.weight, i.started_ms],
    () => health(i, service),
  ],
  [[i.version, i.synod], () => version(i)],
  [[i.rate, i.request_share], () => share(i.rate === null ? null : counted(i.rate), i.request_share, t("requests/s"))],
  [
    [i.shards, service.shards],
    () => share(i.shards, i.shards === null ? null : i.shards / (service.shards || 1), t("shards")),
  ],
  [[i.in_flight], () => h("span.right.small", { "data-label": t("in flight") }, String(i.in_flight ?? "–"))],
  [
    [Boolean(i.drained), i.weight > 0],
    () =>
      h(
        "span.right",
        {},
        i.drained
          ? button("Resume…", () => act(true), "drain")
          : i.weight > 0 && button("Drain…", () => act(false), "drain"),
      ),
  ],
];

const request = (r) =>
  h(
    ".row.request.small",
    {},
    h("code.cut", { title: r.key }, r.path ?? r.key),
    h("span", {}, r.method, !r.running && h("span.look", {}, " · ", t("waiting"))),
    h("span.right", {}, r.age_ms < 10_000 ? t("{0} s", (r.age_ms / 1000).toFixed(1)) : span(r.age_ms)),
    h("span.right", { "data-label": t("waiters") }, r.waiting ? String(r.waiting) : "–"),
    h("span.right.quiet.cut", {}, r.process),
  );

const notes = (s) =>
  [
    !s.instances.length && [
      s.is_down ? "p.none.look" : "p.none",
      t(s.is_down ? "No instances are running." : "You may not see the instances of this service."),
    ],
    s.instances.length > 0 &&
      s.free > 0 && ["p.pad.small.look", t("{0} of {1} shards currently have no owner.", s.free, s.shards)],
    s.callers > 0 &&
      s.share < 1 &&
      s.instances.some((i) => i.rate === null) && [
        "p.pad.small.quiet",
        t("The in-flight counts come from a random sample of {0} callers.", s.callers),
      ],
  ].filter(Boolean);

const trafficOf = new WeakMap(); // the function that updates a section's traffic

const frame = (service) => {
  const [requests, update] = traffic();
  const section = h(
    "section.service",
    {},
    h("h2", {}, service.name, chrootLabel(service)),
    h(
      ".sheet",
      {},
      columns("instance", "instance", "health", "version", "requests/s", "shards", "in flight", ""),
      h("div.instances"),
      h("div.notes"),
    ),
    requests,
    h(
      ".sheet.in-flight",
      {},
      columns("request", "key in flight", "method", "age", "waiters", "instance"),
      h("div.requests"),
      h("p.pad.small.quiet.more"),
    ),
  );
  trafficOf.set(section, update);
  return section;
};

const latest = new Map(); // each service as last received, for the dialogs

const fill = (section, s) => {
  const part = (name) => section.querySelector(name);
  latest.set(serviceId(s), s);
  trafficOf.get(section)(s);
  const instances = new Map(s.instances.map((i) => [i.name + " " + i.address, i]));
  const rows = keep(part(".instances"), [...instances.keys()], String, () => h(".row.instance"));
  [...instances.values()].forEach((i, n) => {
    const act = (undo) => {
      const service = latest.get(serviceId(s));
      drain(service, service.instances.find((one) => one.name === i.name) ?? i, undo);
    };
    const made = cells(s, i, act);
    keep(
      rows.children[n],
      made.map(([data], place) => [place, data]),
      ([place]) => place,
      ([place]) => made[place][1](),
    );
  });
  part(".cols.instance").hidden = rows.hidden = !instances.size;
  part(".notes").hidden = !keep(
    part(".notes"),
    notes(s),
    ([, text]) => text,
    ([tag, text]) => h(tag, {}, text),
  ).children.length;
  part(".in-flight").hidden = !s.requests.length;
  keep(part(".requests"), s.requests, (r) => s.requests.indexOf(r), request); // a write on tables has no key
  part(".more").hidden = s.busy_keys <= s.requests.length;
  part(".more").textContent = t("The oldest {0} of {1} keys in flight.", s.requests.length, s.busy_keys);
};

export const servicesTab = {
  name: "Services",
  draw(main) {
    const all = h(".stack"),
      workers = h(".stack"),
      note = h("p.none");
    main.append(
      heading(
        t("Services"),
        t("The instances of each service, its requests by route, and its busiest records."),
        search("Service, host or version"),
      ),
      all,
      workers,
      note,
    );
    return (d) => {
      const texts = (i) => [i.process, i.address, i.public_address, i.zone, i.version];
      const services = withNested(d.services, d);
      sampleTraffic([...services, ...d.namespaces]);
      const found = new Map(
        services.filter((s) => matches(s.name, s.chroot, ...s.instances.flatMap(texts))).map((s) => [serviceId(s), s]),
      );
      const namespaces = d.namespaces;
      all.hidden = !found.size;
      note.hidden = found.size + showWorkers(workers, namespaces) > 0;
      note.textContent = nothing(d, t(services.length + namespaces.length ? "No service matches." : "No services are running."));
      keep(all, [...found.keys()], String, (id) => frame(found.get(id)));
      [...found.values()].forEach((s, n) => fill(all.children[n], s));
    };
  },
};
