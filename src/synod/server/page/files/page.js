/* The frame of the dashboard: the menu, the notices, and a request every two seconds for the open tab while it is visible.
   A tab has a `name`, may have `ask` for its query string, and has `draw`, which makes its layout once and returns
   the function that fills it with each response of /page/ID. */
import { CHROOT, Refused, actions, fetched, readable } from "./api.js";
import { callsTab } from "./calls.js";
import { code, h, keep } from "./dom.js";
import { rescueFocus } from "./focus.js";
import { now, since, span, tick } from "./format.js";
import { jobsTab } from "./jobs.js";
import { asked, lang, store, stored, switchLanguage, t } from "./language.js";
import { locksTab } from "./locks.js";
import { overviewTab } from "./overview.js";
import { servicesTab } from "./services.js";
import { settingsTab } from "./settings.js";
import { stateTab } from "./state.js";
import { treeTab } from "./tree.js";
import { view } from "./view.js";

const pages = {
  now: overviewTab,
  locks: locksTab,
  services: servicesTab,
  jobs: jobsTab,
  settings: settingsTab,
  tree: treeTab,
  state: stateTab,
  calls: callsTab,
};
const POLL = 2000; // ms between two requests for the open tab; the graphs get a sample as often
const MENU = 5000; // ms between two requests for the menu: each request costs the replica about a millisecond
let menuAt = 0,
  actionsSeen = 0,
  page = null;

const here = () => {
  const id = (location.hash.slice(1) || "now").split(":")[0];
  return Object.hasOwn(pages, id) ? id : "now";
};

const decoded = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}; // a user may have typed it
const menu = () => {
  const stuck = view.cell.troubles.filter((x) => x.kind === "act").length;
  keep(
    document.querySelector("nav"),
    Object.entries(pages).map(([id, p]) => [id, p.name, id === here(), id === "now" ? stuck : 0]),
    (x) => x[0],
    ([id, name, is, n]) =>
      h("a", { href: "#" + id, "aria-current": is && "page" }, t(name), n > 0 && h("b", {}, String(n))),
  );
};

const notice = () => {
  const old = document.getElementById("notice");
  const text = view.lost
    ? t("Replica {0} is not responding. Retrying. The data shown is {1} old.", view.cell.id ?? "", since(view.lost))
    : refused
      ? refused
      : !view.cell.readable && view.cell.id
        ? t(
            "Replica {0} cannot reach a majority. The data shown may be stale, and you cannot make changes here.",
            view.cell.id,
          )
        : null;
  if (!text) {
    old?.remove();
    return;
  }
  const made = h("p.notice" + (view.lost ? ".act" : ""), { id: "notice", role: "alert" }, text);
  if (old) {
    if (old.textContent !== made.textContent) old.replaceWith(made);
  } else document.querySelector("main").prepend(made);
};

/** Below the heading: what the open tab leaves out, and why its buttons are disabled. */
const caveats = (id, d) => {
  const perChroot = ["services", "jobs", "settings"].includes(id);
  const lines = [
    CHROOT && id !== "tree" && ["chroot", t("Only the chroot {0} is shown.", code(CHROOT))],
    (d.is_partial || d.denied?.length > 0) && ["denied", t("You may not read everything, so this page is incomplete.")],
    perChroot && !view.cell.has_all_chroots && [
      "search",
      t(
        "If an application connects with a path prefix (chroot), as in {0}, it may be missing here. To see it, add {1} to this page's URL.",
        code("HOSTS/shop"),
        code("?chroot=/shop"),
      ),
    ],
    (perChroot || ["locks", "state", "calls"].includes(id)) &&
      !view.cell.may_act && ["viewer", t("The buttons are disabled, because you are not logged in as an operator.")],
  ].filter(Boolean);
  const list = document.getElementById("caveats") ?? h("div", { id: "caveats" });
  if (!list.isConnected) document.querySelector("main > :not(#notice)")?.after(list);
  list.hidden = !lines.length;
  keep(
    list,
    lines.map(([key]) => key),
    String,
    (key) => h("p.small.look", {}, lines.find((line) => line[0] === key)[1]),
  );
};
let turns = 0,
  running = 0,
  refused = ""; // `running` is the turn that waits for its answer
const refresh = async () => {
  // each call replaces the one before, which may still wait for its answer
  const turn = (running = ++turns),
    id = here(),
    p = pages[id];
  try {
    const due =
      id === "now" ||
      view.lost ||
      actions !== actionsSeen ||
      readable !== view.cell.readable ||
      Math.abs(Date.now() - menuAt) > MENU;
    const first = due ? await fetched("now", id === "now" ? p.ask() : "") : view.cell;
    const mine = id === "now" ? first : await fetched(id, p.ask ? p.ask() : "");
    if (turn !== running || id !== here()) return;
    if (due) [menuAt, actionsSeen] = [Date.now(), actions];
    heard(first);
    refused = "";
    if (!page) show(false);
    loaded();
    page(mine);
    caveats(id, mine);
    rescueFocus();
  } catch (failed) {
    if (turn !== running) return;
    if (failed instanceof Refused) {
      view.lost = 0;
      refused = t("This page cannot be loaded.") + " " + failed.message;
      loaded();
    } else view.lost = view.lost || seenAt || now();
    if (!page) document.querySelector("main").replaceChildren(h("p.none", {}, t("This page cannot be loaded.")));
  }
  if (turn === running) running = 0; // the tab may have asked for more
  menu();
  notice();
};
let seenAt = 0;

const heard = (first) => {
  view.cell = first;
  view.lost = 0;
  seenAt = now();
  document.querySelector(".name span").textContent = view.cell.cell_id.slice(0, 8);
  document.querySelector("footer span").textContent =
    t("Data from replica {0}", view.cell.id) +
    (view.cell.looked_ms ? " · " + t("locks last scanned {0} ago", span(now() - view.cell.looked_ms)) : "");
};

const loaded = () => {
  document.getElementById("loading")?.remove();
  document.querySelector("main").removeAttribute("aria-busy");
};

const show = (focus) => {
  const main = document.querySelector("main");
  main.replaceChildren();
  document.documentElement.lang = lang === "zh" ? "zh-CN" : "en";
  document.querySelector(".skip").textContent = t("Skip to content");
  document.querySelector("nav").ariaLabel = t("Pages");
  document.title = t(pages[here()].name) + " – synod";
  document
    .querySelector("footer")
    .replaceChildren(
      h("span", {}, view.cell.id ? t("Data from replica {0}", view.cell.id) : ""),
      h("span", {}, t("Shortcuts: {0} to search, {1} to {2} to switch tabs", "/", 1, Object.keys(pages).length)),
    );
  page = pages[here()].draw(main);
  main.setAttribute("aria-busy", "true"); // hides the empty layout
  main.append(h("p.none", { id: "loading" }, t("Loading…")));
  if (focus) main.querySelector("h1")?.focus({ preventScroll: true });
};

const turnTo = async (focus) => {
  view.filter = here() === "locks" ? decoded(location.hash.slice(1).split(":").slice(1).join(":")) : "";
  show(focus);
  menu();
  await refresh();
  const wanted = document.getElementById("lock:" + view.filter);
  if (wanted) wanted.open = true;
};
addEventListener("hashchange", () => {
  scrollTo(0, 0);
  turnTo(true);
});
addEventListener("keydown", (e) => {
  if (
    e.target.matches("input, textarea, select") ||
    e.ctrlKey ||
    e.metaKey ||
    e.altKey ||
    document.querySelector("dialog[open]")
  )
    return;
  const field = document.getElementById("search"),
    id = Object.keys(pages)[e.key - 1];
  if (e.key === "/" && field) {
    e.preventDefault();
    field.focus();
  } else if (id) location.hash = id;
});

const tools = () =>
  document.querySelector(".tools").replaceChildren(
    h(
      "button",
      {
        type: "button",
        lang: lang === "zh" ? "en" : "zh",
        "aria-label": "English / 中文",
        onclick: () => {
          switchLanguage();
          tools();
          turnTo();
        },
      },
      lang === "zh" ? "EN" : "中",
    ),
    h(
      "button",
      {
        type: "button",
        "aria-label": t("light / dark"),
        onclick: () => {
          const r = document.documentElement,
            dark = r.dataset.theme ? r.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
          r.dataset.theme = dark ? "light" : "dark";
          store("theme", r.dataset.theme);
        },
      },
      "◐",
    ),
  );
if (asked.get("theme") || stored("theme"))
  document.documentElement.dataset.theme = asked.get("theme") || stored("theme");
document.querySelector(".skip").addEventListener("click", (e) => {
  e.preventDefault(); // the fragment selects the tab
  document.querySelector("main h1")?.focus();
});
view.refresh = refresh;
tools();
turnTo();
setInterval(tick, 1000);
setInterval(() => {
  if (!document.hidden && !running) refresh();
}, POLL); // over a slow link a response may take longer than that
addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});
