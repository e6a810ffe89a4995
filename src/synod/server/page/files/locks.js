/* The Locks tab. */
import { operate } from "./api.js";
import { ask } from "./dialog.js";
import { code, h, keep, quoted } from "./dom.js";
import { counted, since } from "./format.js";
import { t } from "./language.js";
import { readableLockPath } from "./names.js";
import { button, columns, heading, nothing, search } from "./parts.js";
import { view } from "./view.js";

const place = (p) => (p.host ? p.host + ":" + p.pid : p.session);

/** An identifier may begin with the place, as that of `synod lock` does. */
const nameOf = (p) => (p.name.startsWith(place(p) + " ") ? p.name.slice(place(p).length + 1) : p.name);

const who = (p) =>
  h(
    "span",
    {},
    p.name !== place(p) && [h("b.small", {}, nameOf(p) || t("(no name)")), " "],
    h("code.quiet", {}, place(p)),
  );

const marks = (l) =>
  h(
    "span.queue" + (l.queue[0].silent_ms ? ".look" : ""),
    { "aria-hidden": "true" },
    [...Array(Math.min(8, l.holders + l.waiting))].map((_, i) => h(i < l.holders ? "i.holds" : "i")),
    l.holders + l.waiting > 8 && h("span.small.quiet", {}, "+" + (l.holders + l.waiting - 8)),
  );

export const lockRow = (l) =>
  h(
    "details.lock",
    { id: "lock:" + l.path },
    h(
      "summary",
      { "data-key": "open" },
      h("code.cut", { title: l.path }, readableLockPath(l.path)),
      h("span.cut", {}, who(l.queue[0])),
      h("span.right" + (l.queue[0].silent_ms ? ".look" : ".quiet"), { "data-label": t("held for") }, since(l.since_ms)),
      l.waiting
        ? h("span.right", { "data-label": t("longest wait") }, since(l.waiting_since_ms))
        : h("span.right.unused", {}, "–"),
      h(
        "span.right",
        {},
        marks(l),
        h("span.unseen", {}, t(l.waiting === 1 ? "1 client waiting" : "{0} clients waiting", l.waiting)),
      ),
    ),
    h(
      ".inside",
      {},
      h(
        "div",
        {},
        h("h3", {}, t("Holder and waiters, in queue order")),
        h(
          "ol.queues",
          {},
          l.queue.map((p, i) =>
            h(
              "li.line" + (i < l.holders ? ".holds" : "") + (i < l.holders && p.silent_ms ? ".look" : ""),
              {},
              h(
                "span",
                {},
                who(p),
                i < l.holders &&
                  p.silent_ms > 0 &&
                  h(
                    "p.small.look",
                    {},
                    t(
                      "last seen {0} s ago; the lock will be released in {1} s",
                      Math.round(p.silent_ms / 1000),
                      Math.round(p.passes_in_ms / 1000),
                    ),
                  ),
              ),
              h("span.small.quiet.right", {}, i < l.holders ? t("holder") : since(p.since_ms)),
            ),
          ),
          l.holders + l.waiting > l.queue.length &&
            h("li.line.small.quiet", {}, t("{0} more", l.holders + l.waiting - l.queue.length)),
        ),
        l.before.map((b) =>
          h(
            "p.small.quiet",
            {},
            b.reason === "operator"
              ? t("{0} lost the lock {1} ago: broken by {2}", who(b), since(b.lost_ms), b.by || t("an operator"))
              : b.reason === "client"
                ? t("{0} lost the lock {1} ago: deleted by the client of session {2}", who(b), since(b.lost_ms), b.by)
                : t(
                    "{0} lost the lock {1} ago: unresponsive for {2} s",
                    who(b),
                    since(b.lost_ms),
                    Math.round(b.silent_ms / 1000),
                  ),
            b.why && ": " + b.why,
          ),
        ),
      ),
      h(
        "div",
        {},
        h("p.small.quiet", {}, t("Fencing token {0}", code(l.token))),
        h("p.small.quiet", {}, code("synod locks " + quoted(l.path))),
        h(
          ".doing",
          {},
          button("Break the lock…", () => breakLock(l), "break"),
        ),
      ),
    ),
  );

export const lockHead = () => columns("lock", "lock", "held by", "held for", "longest wait", "queue");

const breakLock = (l) =>
  ask(
    t("Break {0}?", code(readableLockPath(l.path))),
    [
      l.queue[0].host
        ? t(
            "{0} is notified immediately, and its work is cancelled. Work that cannot be cancelled keeps running, and its writes are rejected only if your database checks fencing tokens.",
            who(l.queue[0]),
          )
        : t(
            "{0} may keep running as if it still held the lock, unless it uses synod's client. Stop its process first.",
            who(l.queue[0]),
          ),
      l.holders > 1
        ? t("Other holders that keep the lock: {0}.", l.holders - 1)
        : l.waiting
          ? t("Next holder: {0}", who(l.queue[1]))
          : t("No other clients are waiting."),
    ],
    "Break the lock",
    (why) => operate("break-lock", { path: l.path, node: l.queue[0].node, why }),
  );

let offset = 0; // of the page that is shown
let offsetFilter = ""; // the search to which the offset belongs

const pager = ([first, limit, total]) => {
  const turn = (text, to) =>
    h(
      "button",
      {
        type: "button",
        disabled: to < 0 || to >= total,
        "data-key": text,
        onclick: () => {
          offset = to;
          view.refresh();
        },
      },
      text,
    );
  return h(
    ".pager",
    {},
    h(
      "span.small.quiet",
      {},
      t("{0} to {1} of {2} locks", counted(first + 1), counted(Math.min(total, first + limit)), counted(total)),
    ),
    turn(t("Previous"), first - limit),
    turn(t("Next"), first + limit),
  );
};

export const locksTab = {
  name: "Locks",
  ask() {
    if (offsetFilter !== view.filter) [offset, offsetFilter] = [0, view.filter];
    return "?" + new URLSearchParams({ find: view.filter, offset });
  },
  draw(main) {
    const [rows, note, pages] = [h("div"), h("p.none", { hidden: true }), h("div")];
    offset = 0;
    main.append(
      heading(
        t("Locks"),
        t("Every lock of your applications, the longest wait first."),
        search("Path, process or host"),
      ),
      h("div", {}, h(".sheet", {}, lockHead(), rows, note), pages),
    );
    return (d) => {
      if (offset && offset >= d.total) {
        offset = Math.max(0, Math.ceil(d.total / d.limit) - 1) * d.limit; // the locks of this page were released
        return;
      }
      const locks = [...d.locks, ...d.idle_locks];
      keep(rows, locks, (l) => l.path, lockRow);
      note.hidden = locks.length > 0;
      note.textContent = nothing(d, t(view.filter ? "No lock matches." : "No locks are held."));
      keep(pages, d.total > d.limit ? [[offset, d.limit, d.total]] : [], () => 0, pager);
    };
  },
};
