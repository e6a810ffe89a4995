/* The State tab. */
import { code, h, keep } from "./dom.js";
import { counted, pretty, since, sized } from "./format.js";
import { t } from "./language.js";
import { columns, heading, nothing } from "./parts.js";
import { view } from "./view.js";

const TYPING_MS = 300; // pause before a prefix is sent, because each prefix costs the replica a pass over the keys
let owner = "", // the state whose keys are listed
  chosen = null, // the key that was clicked
  cursors = [], // where each page up to the present one starts, except the first page
  typing;

const turnTo = (pages) => {
  [cursors, chosen] = [pages, null];
  view.refresh();
};

const prefixField = () =>
  h("input", {
    type: "search",
    id: "search",
    placeholder: t("A key or its prefix, such as /items/"),
    "aria-label": t("A key or its prefix, such as /items/"),
    oninput: ({ target }) => {
      clearTimeout(typing);
      typing = setTimeout(() => {
        if (!target.isConnected) return;
        view.filter = target.value;
        turnTo([]);
      }, TYPING_MS);
    },
  });

const keyRow = ({ key, changed_ms, isChosen }) => {
  const onclick = () => {
    chosen = key;
    view.refresh();
  };
  return h(
    ".row.key",
    { "aria-current": isChosen && "true" },
    h("button.link.cut", { type: "button", title: key, "data-key": "key", onclick }, code(key || '""')),
    h("span.small.quiet", {}, t("{0} ago", since(changed_ms, true))),
  );
};

const pager = ([pages, next]) => {
  const turn = (text, disabled, to) =>
    h("button", { type: "button", disabled, "data-key": text, onclick: () => turnTo(to) }, text);
  return h(
    ".pager",
    {},
    h("span.small.quiet", {}, t("Page {0}", pages.length + 1)),
    turn(t("Previous"), !pages.length, pages.slice(0, -1)),
    turn(t("Next"), !next, [...pages, next]),
  );
};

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

export const stateTab = {
  name: "State",
  ask: () =>
    owner &&
    "?" + new URLSearchParams({ path: owner, prefix: view.filter, after: cursors.at(-1) ?? "", key: chosen ?? view.filter }),
  draw(main) {
    [cursors, chosen] = [[], null];
    const [keys, pages] = [h(".sheet"), h("div")];
    const rows = h("div"),
      note = h("p.none"),
      found = h(".sheet", { hidden: true, role: "status" });
    const choice = h("select", {
      "aria-label": t("service"),
      onchange: (e) => {
        owner = e.target.value;
        turnTo([]);
      },
    });
    const lookup = h(
      "section",
      { hidden: true },
      h("h2", {}, t("Keys")),
      h(".lookup", {}, choice, prefixField()),
      h(".keys", {}, h("div", {}, keys, pages), found),
    );
    main.append(
      heading(t("State"), t("The data that services keep in the cell, and its limits.")),
      h(
        ".sheet",
        {},
        columns("usage", "service", "keys", "size of the keys", "stored responses", "size of the responses"),
        rows,
        note,
      ),
      lookup,
    );
    return (d) => {
      note.hidden = d.state.length > 0;
      note.textContent = nothing(d, t("No service keeps its state in the cell."));
      lookup.hidden = !d.state.length;
      keep(
        rows,
        d.state,
        (s) => s.path,
        (s) =>
          h(
            ".row.usage",
            {},
            h("span", {}, h("b", {}, s.name), s.chroot && h("p.small.quiet", {}, code(s.chroot))),
            gauge(t("keys"), s.keys.count, s.keys.count_max, counted),
            gauge(t("size of the keys"), s.keys.bytes, s.keys.bytes_max, sized),
            gauge(t("stored responses"), s.responses.count, s.responses.count_max, counted),
            gauge(t("size of the responses"), s.responses.bytes, s.responses.bytes_max, sized),
          ),
      );
      keep(
        choice,
        d.state.map((s) => [s.path, s.name + (s.chroot && " (" + s.chroot + ")")]),
        (x) => x[0],
        ([path, name]) => h("option", { value: path }, name),
      );
      if (!d.state.some((s) => s.path === owner)) {
        owner = d.state[0]?.path ?? "";
        if (owner) turnTo([]);
      }
      if (choice.value !== owner) choice.value = owner;
      const { keys: listed = [], next = null } = d.page ?? {};
      keys.parentElement.hidden = !listed.length && !cursors.length;
      keep(
        keys,
        listed.map((row) => ({ ...row, isChosen: row.key === (chosen ?? view.filter) })),
        (row) => row.key,
        keyRow,
      );
      keep(pages, next || cursors.length ? [[cursors, next]] : [], () => 0, pager);
      const hint = listed.length ? t("Click a key to see its data.") : t("No key that you may read matches.");
      const missing = t("This key has no state, or you do not have permission to read it.");
      found.hidden = d.found === undefined;
      keep(
        found,
        d.found
          ? [
              ["about", d.found.znode, d.found.bytes, d.found.changed_ms],
              ["value", d.found.value],
            ]
          : [["none", chosen === null ? hint : missing]],
        (x) => x[0],
        ([part, ...x]) =>
          part === "none"
            ? h("p.none", {}, x[0])
            : part === "value"
              ? h("pre", { tabindex: "0" }, pretty({ value: x[0], hex: x[0] }))
              : h(
                  "p.pad.small.quiet",
                  {},
                  t("{0} bytes, changed {1} ago, stored in {2}", counted(x[1]), since(x[2]), code(x[0])),
                ),
      );
    };
  },
};
