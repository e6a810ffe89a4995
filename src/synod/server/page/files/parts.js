/* Parts that several tabs use. */
import { CHROOT } from "./api.js";
import { code, h, keep, quoted } from "./dom.js";
import { t } from "./language.js";
import { readableLockPath, readableStateName } from "./names.js";
import { frozen, view } from "./view.js";

export const button = (text, run, key, kind = "") =>
  h("button" + kind, { type: "button", onclick: run, disabled: frozen(), "data-key": key }, t(text));

/** A list's own rows, and those of the chroots below. */
export const withNested = (rows, d) => [...rows, ...d.nested];

/** The path in the cell of a row's chroot. */
export const chrootOf = (row) => CHROOT + (row.chroot ?? "");

export const serviceId = (service) => chrootOf(service) + "/" + service.name;

export const chrootLabel = (row) => row.chroot && h("span.small.quiet", {}, t("chroot {0}", code(row.chroot)));

/** A command for a row, which needs the row's chroot. */
export const command = (text, row) => text + (chrootOf(row) && " --cell " + quoted("HOSTS" + chrootOf(row)));

/** A `synod state` command for a service, whose chroot is a path in the cell. */
export const stateCommand = ({ name, chroot }, options) =>
  code(`synod state ${quoted(readableStateName(name))} ${options}` + (chroot && " --cell " + quoted("HOSTS" + chroot)));

/** What an empty list says. It must not claim that there is nothing, if the viewer may not read everything. */
export const nothing = (d, text) => (d.is_partial ? t("Nothing was found that you may read.") : text);

export const heading = (title, under, ...right) =>
  h(".head", {}, h("div", {}, h("h1", { tabindex: "-1" }, title), under && h("p.quiet", {}, under)), ...right);

export const search = (hint) =>
  h("input", {
    type: "search",
    id: "search",
    placeholder: t(hint),
    "aria-label": t(hint),
    value: view.filter,
    oninput: (e) => {
      view.filter = e.target.value.trim();
      view.refresh();
    },
  });

/** Fill a select with pairs of a value and its name, and choose one. */
export const options = (select, choices, value) => {
  keep(select, choices, ([id]) => id, ([id, name]) => h("option", { value: id }, name));
  if (select.value !== value) select.value = value;
};

export const nameWithChroot = (row) => readableStateName(row.name) + (row.chroot ? ` (${row.chroot})` : "");

export const matches = (...texts) => texts.join(" ").toLowerCase().includes(view.filter.toLowerCase());

export const columns = (kind, ...names) =>
  h(
    ".cols." + kind,
    { "aria-hidden": "true" },
    names.map((n, i) => h("span" + (i > 1 ? ".right" : ""), {}, n && t(n))),
  );

export const marked = (p) => (/^(\/|synod state )/.test(p) ? code(readableLockPath(p)) : h("b", {}, readableStateName(String(p))));
