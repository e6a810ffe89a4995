/* The Records tab: how full each service's state is, and where it is. records.js shows the data. */
import { code, h, keep } from "./dom.js";
import { counted, sized, span } from "./format.js";
import { t } from "./language.js";
import { readableStateName } from "./names.js";
import { chrootLabel, columns, heading, nothing, stateCommand } from "./parts.js";
import { records, recordsQuery } from "./records.js";

const gauge = (name, used, limit, shown) =>
  h(
    "div.gauge" + (limit === null || used < 0.8 * limit ? "" : used < 0.99 * limit ? ".look" : ".act"),
    {},
    h("span.label.small.quiet", {}, name),
    h(
      "p.small",
      {},
      used === null
        ? "–"
        : limit === null
          ? t("{0}, no known limit", shown(used))
          : t("{0} of {1}", shown(used), shown(limit)),
    ),
    limit !== null && h("progress", { value: limit ? used : 1, max: limit || 1, "aria-label": name }),
  );

const usageRow = (s) =>
  h(
    ".row.usage",
    {},
    h("span", {}, h("b", {}, readableStateName(s.name)), s.chroot && h("p.small.quiet", {}, code(s.chroot))),
    gauge(t("records"), s.keys.count, s.keys.count_max, counted),
    gauge(t("size of the records"), s.keys.bytes, s.keys.bytes_max, sized),
    gauge(t("stored responses"), s.responses.count, s.responses.count_max, counted),
    gauge(t("size of the responses"), s.responses.bytes, s.responses.bytes_max, sized),
  );

const lifetime = ({ table, ttl_s }) =>
  table === null
    ? t("A record outside tables expires {0} after its last change.", span(ttl_s * 1000))
    : t("A record of {0} expires {1} after its last change.", code(table), span(ttl_s * 1000));

const databaseRow = (s) =>
  h(
    ".row.database",
    {},
    h("span", {}, h("b", {}, readableStateName(s.name)), h("p", {}, chrootLabel(s))),
    h(
      "div.small",
      {},
      h("p", {}, t("The data is in PostgreSQL at {0}, which replicas cannot read.", code(s.database))),
      s.lifetimes.map((one) => h("p", {}, lifetime(one))),
      h("p.quiet", {}, t("To see a record and when it expires, run {0}", stateCommand(s, "KEY --database URL"))),
      h("p.quiet", {}, t("To edit it, run {0}", stateCommand(s, "KEY --edit --database URL"))),
    ),
  );

export const stateTab = {
  name: "Records",
  ask: recordsQuery,
  draw(main) {
    const [rows, databases, note] = [h("div"), h("div"), h("p.none")];
    const head = columns("usage", "service", "records", "size of the records", "stored responses", "size of the responses");
    const [browser, updateRecords] = records();
    main.append(
      heading(t("Records"), t("The data that services keep in the cell, and its limits.")),
      h(".sheet.stores", {}, head, rows, databases, note),
      browser,
    );
    return (d) => {
      const elsewhere = d.databases;
      head.hidden = !d.state.length;
      note.hidden = d.state.length + elsewhere.length > 0;
      note.textContent = nothing(d, t("No service keeps its data in the cell."));
      keep(rows, d.state, (s) => s.path, usageRow);
      keep(databases, elsewhere, (s) => s.chroot + "/" + s.name, databaseRow);
      updateRecords(d);
    };
  },
};
