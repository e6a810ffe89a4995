/* The Tree tab. */
import { code, h, keep } from "./dom.js";
import { reveal } from "./focus.js";
import { pretty } from "./format.js";
import { t } from "./language.js";
import { heading, search } from "./parts.js";
import { view } from "./view.js";

let at = "/"; // the znode that is shown

export const treeTab = {
  name: "Tree",
  ask: () => (view.filter ? "?find=" + encodeURIComponent(view.filter) : "?or_parent&path=" + encodeURIComponent(at)),
  draw(main) {
    const list = h(".sheet"),
      value = h(".sheet"),
      up = h("p.small"),
      gone = h("p.notice", { role: "alert", hidden: true }),
      more = h("p.pad.small.quiet"),
      none = h("p.none", { hidden: true });
    main.append(
      heading(
        t("Tree"),
        t("Browse the znodes, or search all paths. A search shows the first 100 matches."),
        search("Any part of a path"),
      ),
      gone,
      up,
      h(".tree", {}, h("div", {}, list, none, more), value),
    );
    let hasMoved = false; // the user has chosen a znode that is not shown yet
    const go = (path) => {
      [at, hasMoved, gone.hidden] = [path, true, true];
      view.filter = "";
      document.getElementById("search").value = "";
      view.refresh();
    };
    const row = (path, text, count) =>
      h(
        "button.row",
        { type: "button", onclick: () => go(path), "data-key": path },
        code(text),
        h("span.small.quiet", {}, count ? t(count === 1 ? "1 child" : "{0} children", count.toLocaleString("en")) : ""),
      );
    return (d) => {
      value.hidden = up.hidden = Boolean(d.paths);
      none.hidden = (d.paths ?? d.children).length > 0;
      none.textContent = t(d.paths ? "No path that you may read contains this text." : "no children");
      more.hidden = !d.more;
      more.textContent = d.paths
        ? t("There are more results. Type more of the path.")
        : t("{0} more children. Search to find them by name.", d.more);
      if (d.paths) {
        gone.hidden = true;
        keep(
          list,
          d.paths,
          (p) => "f" + p,
          (p) => row(p, p, 0),
        );
        return;
      }
      if (d.path !== at) {
        const why = t("{0} does not exist, or you do not have permission to read it. Its nearest parent is shown.", code(at));
        gone.replaceChildren(...why);
        [at, gone.hidden] = [d.path, false];
      }
      const parts = d.path.split("/").slice(1).filter(Boolean);
      keep(
        up,
        ["", ...parts].map((p, i) => [i, p, "/" + parts.slice(0, i).join("/")]),
        (x) => x[2],
        ([i, p, path]) =>
          h(
            "span",
            {},
            i > 1 && "/",
            h("button.link.small", { type: "button", onclick: () => go(path), "data-key": path }, i ? p : "/"),
          ),
      );
      keep(
        list,
        d.children,
        (c) => d.path + "/" + c.name,
        (c) => row((d.path === "/" ? "" : d.path) + "/" + c.name, c.name, c.children),
      );
      keep(
        value,
        [
          ["about", d.path, d.version, d.bytes, d.is_ephemeral],
          ["value", d.path, d.value, d.hex],
        ],
        (x) => x[0],
        ([part, path, ...x]) =>
          part === "value"
            ? h("pre", { tabindex: "0" }, pretty(d) || t("(empty)"))
            : h(
                ".pad",
                {},
                h("h3", {}, code(path)),
                h(
                  "p.small.quiet",
                  {},
                  t(
                    "version {0}, {1} bytes, {2}",
                    x[0],
                    x[1].toLocaleString("en"),
                    t(x[2] ? "ephemeral" : "persistent"),
                  ),
                ),
              ),
      );
      if (hasMoved) reveal(up.lastChild.querySelector("button"));
      hasMoved = false;
    };
  },
};
