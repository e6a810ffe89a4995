/* The State tab's list of keys: a table's or view's records in columns, with filters and pages, and the chosen record. */
import { code, h, keep, quoted } from "./dom.js";
import { isFocusLost, reveal } from "./focus.js";
import { counted, moment, since, until } from "./format.js";
import { t } from "./language.js";
import { button, nameWithChroot, options, stateCommand } from "./parts.js";
import { editRecord, isEditable, textOf } from "./record-editor.js";
import { view } from "./view.js";

const TYPING_MS = 300; // pause before a filter is sent, because each costs the replica a pass over the keys
const filters = new Map(); // by column
let owner = "", // the state whose keys are listed
  model = "0", // the number of its table or view; empty for all keys
  chosen = null, // the key that was clicked
  opened = null, // the key that was clicked, once its record is shown
  cursors = [], // where each page up to the present one starts, except the first page
  typing;

export const recordsQuery = () => {
  const query = { path: owner, model, prefix: view.filter, after: cursors.at(-1) ?? "", key: chosen ?? view.filter };
  const where = [...filters].filter(([, text]) => text).map(([name, text]) => ["where." + name, text]);
  return owner && "?" + new URLSearchParams([...Object.entries(query), ...where]);
};

const choose = (key) => {
  chosen = key;
  if (key !== null) opened = null; // a second click shows the record again
  view.refresh();
};

const turnTo = (pages) => {
  cursors = pages;
  choose(null);
};

const filterField = (props, apply) =>
  h("input", {
    ...props,
    oninput: ({ target }) => {
      apply(target.value.trim());
      [cursors, chosen] = [[], null];
      clearTimeout(typing);
      typing = setTimeout(view.refresh, TYPING_MS);
    },
  });

const headRow = ([, , columns]) =>
  h(
    "tr",
    {},
    h("th", { scope: "col" }, t("key")),
    columns.map(({ name, is_id, is_unique }) =>
      h(
        "th",
        { scope: "col", title: name },
        name ? h("b", {}, name) : t("data"),
        (is_id || is_unique) && " · " + (is_id ? "ID" : t("unique")),
        filterField(
          { size: 1, placeholder: t("Filter"), "aria-label": t("Filter by {0}", name || t("data")), value: filters.get(name) },
          (text) => filters.set(name, text),
        ),
      ),
    ),
    h("th", { scope: "col" }, t("changed")),
  );

const keyRow = ({ key, cells = [], changed_ms, expires_ms, isChosen }) =>
  h(
    "tr.key",
    { "aria-current": isChosen && "true" },
    h("td", {}, h("button.link", { type: "button", title: key, "data-key": "key", onclick: () => choose(key) }, code(key || '""'))),
    cells.map(([text, kind]) => h("td." + kind, { title: text }, kind === "missing" ? "–" : text)),
    h("td.quiet", {}, t("{0} ago", since(changed_ms, true)), expires_ms && [" · ", t("expires in {0}", until(expires_ms, true))]),
  );

const pager = ([pages, next, searched, found_ms]) => {
  const turn = (text, disabled, to) =>
    h("button", { type: "button", disabled, "data-key": text, onclick: () => turnTo(to) }, text);
  const warning = searched && t("This page covers only {0} records. Click Next to search the following ones.", counted(searched));
  const age = found_ms && t("searched {0} ago", since(found_ms, true)); // a costly search is repeated rarely
  return h(
    ".pager",
    {},
    h("span.small.quiet", {}, t("Page {0}", pages.length + 1), age && [" · ", age], warning && [" · ", h("b.look", {}, warning)]),
    turn(t("Previous"), !pages.length, pages.slice(0, -1)),
    turn(t("Next"), !next, [...pages, next]),
  );
};

/** The parts of the chosen record's sheet: the data on which each depends, and the function that builds it. */
const details = (record, service, done) => {
  if (!record) return [[[], () => h("p.none", {}, t("This record does not exist, or you do not have permission to read it."))]];
  const { key, znode, bytes, changed_ms, expires_ms, value } = record;
  const about = () => t("{0} bytes, changed {1} ago, stored in {2}", counted(bytes), since(changed_ms), code(znode));
  const expiry = () => expires_ms && h("p", {}, t("This record expires in {0}, at {1}.", until(expires_ms), moment(expires_ms)));
  const edit = (isDeletion) => () => editRecord(service.path, record, isDeletion, done);
  const actions = () =>
    isEditable(record)
      ? [button("Edit…", edit(false), "edit"), button("Delete…", edit(true), "delete")]
      : h("p.small.quiet", {}, t("This record cannot be edited in a browser. Run {0}", stateCommand(service, quoted(key) + " --edit")));
  const close = () => key === chosen && h("button", { type: "button", "data-key": "close", onclick: () => choose(null) }, t("Close"));
  return [
    [[znode, bytes, changed_ms, expires_ms], () => h(".pad.small.quiet", {}, h("p", {}, about()), expiry())],
    [[value], () => h("pre", { tabindex: "0" }, textOf(record))],
    [[znode, value, chosen], () => h(".pad.doing", {}, actions(), close())],
  ];
};

/** Take the user to the record that they have chosen, and back to its key when it closes. */
const followChoice = (sheet, rows) => {
  if (chosen === opened) return;
  const key = [...rows.querySelectorAll("button")].find((e) => e.title === opened);
  if (chosen !== null) reveal(sheet);
  else if (key && isFocusLost()) reveal(key);
  opened = chosen;
};

/** Returns the element, and the function that fills it with a response of /page/state. */
export const records = () => {
  const show = (path, number) => {
    [owner, model] = [path, number];
    filters.clear();
    turnTo([]);
  };
  [cursors, chosen, opened] = [[], null, null];
  const [head, rows, empty, pages, hint] = [h("thead"), h("tbody"), h("p.none"), h("div"), h("p.under.small.quiet")];
  const [found, outcome] = [h(".sheet.found", { role: "status" }), h("span.small.quiet", { role: "status" })];
  const services = h("select", { "aria-label": t("service"), onchange: (e) => show(e.target.value, "0") });
  const models = h("select", { "aria-label": t("table or view"), onchange: (e) => show(owner, e.target.value) });
  const label = t("A key or its prefix, such as /items/");
  const prefix = filterField({ type: "search", id: "search", placeholder: label, "aria-label": label }, (text) => (view.filter = text));
  const list = h("div", {}, h(".sheet.records", {}, h("table", {}, head, rows), empty), pages, hint);
  const section = h("section", {}, h("h2", {}, t("Browse"), outcome), h(".lookup", {}, services, models, prefix), h(".keys", {}, list, found));
  const update = (d) => {
    const service = d.state.find((s) => s.path === owner);
    section.hidden = !service;
    if (!service) return d.state.length && show(d.state[0].path, "0");
    const { keys, next, searched = null, found_ms = null, columns = [], models: published = [], model: number = null } = d.page;
    const gone = [...filters.keys()].filter((name) => !columns.some((column) => column.name === name));
    if (gone.length) return show(owner, model); // a release has changed the model
    options(services, d.state.map((s) => [s.path, nameWithChroot(s)]), owner);
    const names = published.map((m, i) => [String(i), t(m.is_table ? "Table {0} ({1})" : "View {0} ({1})", m.template, m.name)]);
    options(models, [...names, ["", t("All records")]], String(number ?? ""));
    models.hidden = !published.length;
    keep(head, [[owner, number, columns]], () => 0, headRow);
    keep(rows, keys.map((row) => ({ ...row, isChosen: row.key === d.found?.key })), (row) => row.key, keyRow);
    empty.hidden = keys.length > 0;
    empty.textContent = [
      t(next || cursors.length ? "No match on this page." : "No record that you may read matches."),
      [...filters.values()].some(Boolean)
        ? t("A comparison starts with =, !=, <, <=, > or >=. It is case-sensitive, and needs numbers such as 1500 or 0.5.")
        : "",
    ].join(" ");
    keep(pages, next || cursors.length || found_ms ? [[cursors, next, searched, found_ms]] : [], () => 0, pager);
    hint.textContent = [
      t("Click a record to see or edit its data."),
      t("A filter matches a part of a value, or compares it, as in =ann, >100 or <=2026-01-31."),
      keys.some((row) => row.cells?.some(([, kind]) => kind === "default")) ? t("Values in italics are not stored. They are the model's defaults.") : "",
    ].join(" ");
    found.hidden = !d.found && chosen === null;
    const parts = details(d.found, service, (said) => {
      outcome.replaceChildren(...said.flat());
      chosen = null;
    });
    keep(found, parts.map(([data], place) => [place, data]), ([place]) => place, ([place]) => parts[place][1]());
    followChoice(found, rows);
  };
  return [section, update];
};
