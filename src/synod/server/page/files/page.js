"use strict";
/* The page of one replica. It asks for its data once a second while it is visible, and builds only rows that have changed.
   Text is only ever put in as text: `h` appends strings, and nothing here writes HTML. */

/* ---- building elements ---- */
const h = (tag, props, ...kids) => {
  const [name, ...classes] = tag.split(".");
  const e = document.createElement(name || "div");
  if (classes.length) e.className = classes.join(" ");
  for (const [k, v] of Object.entries(props || {})) {
    if (v === undefined || v === false || v === null) continue;
    if (k.startsWith("on")) e.addEventListener(k.slice(2), v); else e.setAttribute(k, v === true ? "" : v);
  }
  e.append(...kids.flat(9).filter(k => k !== null && k !== undefined && k !== false));
  return e;
};
const code = s => h("code", {}, String(s));
const quoted = path => /^[\w/.:@%+=,-]+$/.test(path) ? path : "'" + path.replaceAll("'", "'\\''") + "'"; // users copy commands into a shell

/* ---- two languages: the English sentence is the key; {0} may be an element ---- */
const asked = new URLSearchParams(location.search);
const stored = name => { try { return localStorage.getItem("synod." + name) || ""; } catch { return ""; } };
const store = (name, value) => { try { localStorage.setItem("synod." + name, value); } catch { /* a private window forgets it */ } };
let lang = asked.get("lang") || stored("lang") || (navigator.language.startsWith("zh") ? "zh" : "en");
const t = (text, ...parts) => {
  const said = (lang === "zh" && CHINESE[text]) || text;
  if (!parts.length) return said;
  const out = said.split(/\{(\d)\}/).map((s, i) => i % 2 ? parts[+s] : s);
  return out.every(p => typeof p !== "object") ? out.join("") : out;
};

/* ---- times tick here; the replica sends moments, so a row that only grows older is not sent again ---- */
let ahead = 0; // the replica's clock minus this one, in ms
const span = (ms, rough) => {
  const s = Math.max(0, Math.floor(ms / 1000));
  const u = lang === "zh" ? [" 秒", " 分", " 小时", " 天"] : [" s", " min", " h", " d"];
  if (s < 60) return s + u[0];
  if (s < 3600) return Math.floor(s / 60) + u[1] + (!rough && s < 600 && s % 60 ? " " + s % 60 + u[0] : "");
  if (s < 86400) return Math.floor(s / 3600) + u[2] + (!rough && s % 3600 >= 60 ? " " + Math.floor(s % 3600 / 60) + u[1] : "");
  return Math.floor(s / 86400) + u[3];
};
const now = () => Date.now() + ahead;
const moment = at => new Date(at - ahead).toLocaleString(lang === "zh" ? "zh-CN" : "en-GB");
const since = (at, rough) => h("time", { "data-at": at, "data-rough": rough, title: moment(at) }, span(now() - at, rough));
const tick = () => document.querySelectorAll("time[data-at]").forEach(e => {
  const s = span(now() - e.dataset.at, "rough" in e.dataset);
  if (e.textContent !== s) e.textContent = s;
});

/* ---- only what has changed is built again, so that focus, selection and open rows stay; `build` uses nothing but its item ---- */
const seen = new WeakMap();
const keep = (list, items, key, build) => {
  const old = seen.get(list) || new Map(), fresh = new Map(), keys = new Set();
  items.filter(item => !keys.has(key(item)) && keys.add(key(item))).forEach((item, i) => {
    const k = key(item), text = JSON.stringify([item, lang, frozen()]), was = old.get(k);
    const e = was && was.text === text ? was.e : build(item);
    if (was && e !== was.e) {
      const open = [was.e, ...was.e.querySelectorAll("details")].map(x => x.open);
      [e, ...e.querySelectorAll("details")].forEach((x, n) => { if (open[n]) x.open = true; });
      const focused = was.e.contains(document.activeElement) && document.activeElement.dataset.key;
      was.e.replaceWith(e);
      if (focused) [...e.querySelectorAll("[data-key]")].find(x => x.dataset.key === focused)?.focus();
      (e.querySelector("summary") || e).classList.add("fresh");
    }
    fresh.set(k, { text, e });
    if (list.children[i] !== e) list.insertBefore(e, list.children[i] || null);
  });
  for (const [k, was] of old) if (!fresh.has(k)) was.e.remove();
  seen.set(list, fresh);
  return list;
};

/* ---- data: one request a second for the present page, and one for the menu now and then ---- */
const MENU = 5000; // ms between two requests for the menu: each request costs the replica about a millisecond
let menuAt = 0, readable = true; // as the latest answer says
const PATIENCE = 8000; // ms for an answer: a replica that hangs keeps the connection open
const last = new Map(); // the latest answer to each request, with its tag
let lost = 0; // when the replica was heard last, if it does not answer
class Refused extends Error {} // the replica answers, and does not show this
const fetched = async (name, query = "") => {
  const url = "/page/" + name + query, before = last.get(url);
  const answer = await fetch(url, { headers: before ? { "If-None-Match": before.tag } : {}, cache: "no-store", signal: AbortSignal.timeout(PATIENCE) });
  if (answer.headers.get("X-Time")) ahead = +answer.headers.get("X-Time") - Date.now();
  readable = answer.headers.get("X-Readable") !== "false";
  if (answer.status === 304) return before.found;
  if (answer.status >= 400) {
    const said = (await answer.text()).slice(0, 500) || answer.statusText;
    throw new Refused(said.startsWith("{") ? JSON.parse(said).error : said);
  }
  const found = await answer.json();
  last.delete(url);
  last.set(url, { found, tag: answer.headers.get("ETag") }); // only now: another request may be under way
  if (last.size > 20) last.delete(last.keys().next().value);
  return found;
};
const operate = async (action, body) => {
  const answer = await fetch("/operator/" + action, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });
  menuAt = 0;
  const said = await answer.json().catch(() => ({ error: answer.statusText }));
  if (!answer.ok) throw new Error(said.error);
  return said;
};

/* ---- parts ---- */
let filter = "", cell = { troubles: [], may_act: false, readable: true }, page = null;
const frozen = () => Boolean(lost) || !cell.readable || !cell.may_act;
const place = p => p.host ? p.host + ":" + p.pid : p.session;
const who = p => h("span", {}, h("b.small", {}, p.name || t("(no name)")), " ", h("code.quiet", {}, place(p)));
const marks = l => h("span.queue" + (l.queue[0].silent_ms ? ".look" : ""), { "aria-hidden": "true" },
  [...Array(Math.min(8, l.holders + l.waiting))].map((_, i) => h(i < l.holders ? "i.holds" : "i")), l.holders + l.waiting > 8 && h("span.small.quiet", {}, "+" + (l.holders + l.waiting - 8)));
const button = (text, run, key, kind = "") => h("button" + kind, { type: "button", onclick: run, disabled: frozen(), "data-key": key }, t(text));
const heading = (title, under, ...right) => h(".head", {}, h("div", {}, h("h1", { tabindex: "-1" }, title), under && h("p.quiet", {}, under)), ...right);
const search = hint => h("input", { type: "search", id: "search", placeholder: t(hint), "aria-label": t(hint), value: filter,
  oninput: e => { filter = e.target.value; refresh(); } });
const matches = (...texts) => texts.join(" ").toLowerCase().includes(filter.toLowerCase());
const columns = (kind, ...names) => h(".cols." + kind, { "aria-hidden": "true" }, names.map((n, i) => h("span" + (i > 1 ? ".right" : ""), {}, n && t(n))));
const lockRow = l => h("details.lock", { id: "lock:" + l.path },
  h("summary", { "data-key": "open" }, h("code.cut", { title: l.path }, l.path), h("span.cut", {}, who(l.queue[0])),
    h("span.right" + (l.queue[0].silent_ms ? ".look" : ".quiet"), {}, since(l.since_ms)),
    h("span.right", {}, l.waiting ? since(l.waiting_since_ms) : "–"),
    h("span.right", {}, marks(l), h("span.unseen", {}, t(l.waiting === 1 ? "1 client waiting" : "{0} clients waiting", l.waiting)))),
  h(".inside", {},
    h("div", {}, h("h3", {}, t("Holder and waiters, in queue order")),
      h("ol.queues", {}, l.queue.map((p, i) => h("li.line" + (i < l.holders ? ".holds" : "") + (i < l.holders && p.silent_ms ? ".look" : ""), {},
        h("span", {}, who(p), i < l.holders && p.silent_ms > 0 && h("p.small.look", {}, t("last seen {0} s ago; the lock will be released in {1} s", Math.round(p.silent_ms / 1000), Math.round(p.passes_in_ms / 1000)))),
        h("span.small.quiet.right", {}, i < l.holders ? t("holder") : since(p.since_ms)))),
        l.holders + l.waiting > l.queue.length && h("li.line.small.quiet", {}, t("{0} more", l.holders + l.waiting - l.queue.length))),
      l.before.map(b => h("p.small.quiet", {}, b.reason === "operator" ? t("{0} lost the lock {1} ago: broken by {2}", who(b), since(b.lost_ms), b.by || t("an operator"))
        : b.reason === "client" ? t("{0} lost the lock {1} ago: deleted by the client of session {2}", who(b), since(b.lost_ms), b.by) : t("{0} lost the lock {1} ago: unresponsive for {2} s", who(b), since(b.lost_ms), Math.round(b.silent_ms / 1000)), b.why && ": " + b.why))),
    h("div", {}, h("p.small.quiet", {}, t("Fencing token {0}", code(l.token))), h("p.small.quiet", {}, code("synod locks " + quoted(l.path))),
      h(".doing", {}, button("Break the lock…", () => breakLock(l), "break")))));
const lockHead = () => columns("lock", "lock", "held by", "age", "longest wait", "queue");

/* ---- the pages: `draw` makes the frame once, and returns what fills it after each poll ---- */
const pages = {
  now: { name: "Overview", draw(main) {
    const [verdict, troubles, replicas, waiting, note, events] = [h("div"), h(".sheet"), h(".replicas"), h("div"), h("p.none"), h("ul")];
    main.append(verdict, troubles, h("section", {}, h("h2", {}, t("Replicas")), replicas),
      h("section", {}, h("h2", {}, t("Longest lock waits"), h("a", { href: "#locks" }, t("All locks"))), h(".sheet", {}, lockHead(), waiting, note)));
    const past = h("section", { hidden: true }, h("h2", {}, t("Recent log lines")), h(".sheet.events", {}, events));
    main.append(past);
    return c => {
      const stuck = c.troubles.filter(x => x.kind === "act").length, look = c.troubles.length - stuck;
      keep(verdict, [[stuck, look, c.leader, c.held, c.waiting]], () => 0, () => heading(
        stuck ? t(stuck === 1 ? "1 problem needs action" : "{0} problems need action", stuck) : t(look ? "Running, with warnings" : "The cell is healthy"),
        t("{0}, {1}. Replica {2} is the leader.", t(c.held === 1 ? "1 lock held" : "{0} locks held", c.held), t(c.waiting === 1 ? "1 client waiting" : "{0} clients waiting", c.waiting), c.leader ?? "–"),
        h("span.unseen", { role: "status" }, t("{0} critical, {1} to check", stuck, look))));
      troubles.hidden = !c.troubles.length;
      keep(troubles, c.troubles, x => x.id, x => h(".trouble", {}, h("span.badge." + x.kind, {}, t(x.kind === "act" ? "critical" : "warning")),
        h("div", {}, h("h3", {}, t(x.title[0], ...x.title.slice(1).map(marked)), " ", x.at_ms && h("span.quiet.small", {}, since(x.at_ms))),
          x.why.map(w => h("p.why", {}, t(w[0], ...w.slice(1).map(marked))))),
        h(".doing", {}, x.locks && h("a.button", { href: "#locks:" + encodeURIComponent(x.locks[0]) }, t("Show")),
          x.state && h("a.button", { href: "#state" }, t("Show")))));
      keep(replicas, c.replicas.map(r => ({ ...r, leads: r.id === c.leader, follows: c.leader !== null })), r => r.id, r => h("article.replica" + (r.connected ? "" : ".look"), {},
        h("header", {}, h("h3", {}, t("Replica {0}", r.id), " ", h("span.quiet.small", {}, r.is_here ? t("this replica") : r.host)),
          h("span.small" + (r.connected ? ".quiet" : ".look"), {}, t(!r.connected ? "unreachable" : r.leads ? "leader" : r.follows ? "follower" : "no leader"),
            r.leads && r.is_here && c.replicas.length > 1 && [" · ", h("button.link", { type: "button", onclick: handOver, disabled: frozen(), "data-key": "hand" }, t("Transfer…"))])),
        h("dl", {}, r.lag !== null && [h("dt", {}, t("lag")), h("dd", {}, r.lag ? t("{0} log slots", r.lag.toLocaleString("en")) : t("none"))],
          r.is_here && [h("dt", {}, t("clients")), h("dd", {}, String(c.clients))],
          r.is_here && c.certificate_ms && [h("dt", {}, t("certificate expires")), h("dd", {}, moment(c.certificate_ms).slice(0, 10))])));
      keep(waiting, c.locks, l => l.path, lockRow);
      note.hidden = c.locks.length > 0;
      note.textContent = t("No clients are waiting for a lock.");
      past.hidden = !c.events.length;
      keep(events, c.events, e => e.at_ms + e.text, e => h("li", {}, h("span.small.quiet", {}, since(e.at_ms, true)), h("span" + (e.is_bad ? ".look" : ""), {}, e.text)));
    };
  } },
  locks: { name: "Locks", ask: () => filter ? "?find=" + encodeURIComponent(filter) : "", draw(main) {
    const rows = h("div"), note = h("p.none", { hidden: true }), more = h("p.pad.small.quiet");
    main.append(heading(t("Locks"), t("Sorted by longest wait. To see a lock without waiters, search for its path."), search("Path, process or host")), h(".sheet", {}, lockHead(), rows, note, more));
    return d => {
      keep(rows, d.locks, l => l.path, lockRow);
      note.hidden = d.locks.length > 0;
      note.textContent = filter ? t("No lock matches.") : t("No clients are waiting for a lock.");
      more.hidden = !d.more && (filter || !d.idle);
      more.textContent = filter ? t("{0} more locks match. Type more of the path.", d.more)
        : [d.more && t("Clients are waiting for {0} more locks. Search for a path to see them.", d.more), d.idle && t(d.idle === 1 ? "1 more lock is held with no waiters. Search for its path to see it." : "{0} more locks are held with no waiters. Search for a path to see them.", d.idle)].filter(Boolean).join(" ");
    };
  } },
  services: { name: "Services", draw(main) {
    const all = h(".stack"), note = h("p.none");
    main.append(heading(t("Services"), t("Running instances of each service."), search("Service, address or zone")), all, note);
    const shown = d => {
      const found = d.services.filter(s => matches(s.name, ...s.instances.flatMap(i => [i.address, i.zone])));
      note.hidden = found.length > 0;
      note.textContent = t(d.services.length ? "No service matches." : "No services are running.");
      return found;
    };
    return d => keep(all, shown(d), s => s.name, s => h("section", {},
      h("h2", {}, s.name), h(".sheet", {}, columns("instance", "instance", "state", "weight", "shards", "in flight", ""),
        s.instances.map(i => h(".row.instance", {}, h("span.cut", {}, code(i.address || i.name), " ", h("span.quiet.small", {}, i.zone)),
          h("span.small" + (i.weight && !i.unreachable_from ? ".quiet" : ".look"), {}, i.drained ? t("drained by {0}", i.drained.by || t("an operator")) : t(i.unreachable_from ? "unreachable" : i.weight ? "serving" : "draining"), i.drained && i.drained.why && ": " + i.drained.why, i.avoided_by > 0 && h("p.look", {}, t("avoided by {0} of {1} callers", i.avoided_by, s.callers))),
          h("span.right", {}, String(Math.round(i.weight))), h("span.right.quiet", {}, i.shards === null ? "–" : String(i.shards)), h("span.right.quiet", {}, i.in_flight === null ? "–" : String(i.in_flight)),
          h("span.right", {}, i.drained ? button("Resume…", () => drain(s, i, true), "drain " + i.name) : i.weight > 0 && button("Drain…", () => drain(s, i, false), "drain " + i.name)))),
        !s.instances.length && h("p.none", {}, t("No instances are running.")),
        s.callers > 0 && s.share < 1 && h("p.pad.small.quiet", {}, t("The in-flight counts come from a random sample of {0} callers.", s.callers)),
        s.free > 0 && h("p.pad.small.look", {}, t("{0} of {1} shards currently have no owner.", s.free, s.shards)))));
  } },
  jobs: { name: "Jobs", draw(main) {
    const rows = h("div"), note = h("p.none");
    main.append(heading(t("Jobs"), t("Each scheduled run executes in only one process."), search("Job or host")), h(".sheet", {}, columns("job", "job", "schedule", "last run", ""), rows, note));
    return d => {
      const found = d.jobs.filter(j => matches(j.app, j.name, j.by));
      note.hidden = found.length > 0;
      note.textContent = t(d.jobs.length ? "No job matches." : "There are no jobs.");
      keep(rows, found, j => j.app + "/" + j.name, j => h("details.job", {},
        h("summary", { "data-key": "open" }, h("code.cut", {}, j.app + "/" + j.name), h("span.small.quiet", {}, j.schedule || (j.revision ? t("once per revision") : "–")),
          h("span.small" + (["failed", "interrupted"].includes(j.state) ? ".look" : ""), {}, t(j.state), " ", j.began_ms > 0 && h("span.quiet", {}, j.state === "running" ? since(j.began_ms, true) : t("{0} ago", since(j.began_ms, true)))), h("span")),
        h(".inside", {}, h("div", {}, j.error ? h("p.small.act", {}, j.error) : h("p.small.quiet", {}, t("no error"))),
          h("div", {}, h("p.small.quiet", {}, t("by {0}", j.by || "–")), j.took_s > 0 && h("p.small.quiet", {}, t("took {0} s", Math.round(j.took_s * 10) / 10)), j.revision && h("p.small.quiet", {}, t("revision {0}", code(j.revision)))))));
    };
  } },
  settings: { name: "Settings", draw(main) {
    const all = h(".stack"), note = h("p.none");
    main.append(heading(t("Settings"), t("Published values that override the defaults in your code.")), all, note);
    return d => {
      note.hidden = d.settings.length > 0;
      note.textContent = t("No settings are published.");
      keep(all, d.settings, s => s.path, s => h("section", {},
        h("h2", {}, code(s.path), h("span.small.quiet", {}, t("version {0}", s.now.version), s.now.by && [" · ", s.now.by])),
        s.is_overwritten && h("p.notice", {}, t("Another client has overwritten these settings. Their last version is shown here. To restore it, roll back to it under History.")),
        s.instances.filter(i => i.refused).map(i => h("p.notice", {}, t("{0} rejected the update and stays at version {1}: {2}", code(i.name), i.version, i.refused))),
        h(".sheet", {}, valuesOf(s.now).map(([name, value, where]) => h(".row.setting", {}, code(name), code(value), h("span.small.quiet", {}, where || t("all environments")),
          button("Change…", () => changeSetting(s, name, value, where), "change " + where + " " + name))),
          !valuesOf(s.now).length && h("p.none", {}, t("All settings have their default values."))),
        h(".doing", {}, h("span.small.quiet", {}, code("synod settings set " + quoted(s.path) + " NAME=VALUE")), button("Set another value…", () => changeSetting(s, "", "", ""), "set")),
        h("details", {}, h("summary", { "data-key": "past" }, t("History")), h("ol.sheet.events", {}, s.history.map(v => h("li", {}, h("span.small.quiet", {}, String(v.version)),
          h("span", {}, v.by, " ", h("span.quiet", {}, v.why, " ", v.at), differences(v), (s.is_overwritten || v.version !== s.now.version) && button("Roll back…", () => backTo(s, v), "back " + v.version))))))));
    };
  } },
  tree: { name: "Tree", ask: () => filter ? "?find=" + encodeURIComponent(filter) : "?path=" + encodeURIComponent(at), draw(main) {
    const list = h(".sheet"), value = h(".sheet"), up = h("p.small"), more = h("p.pad.small.quiet"), none = h("p.none", { hidden: true }, t("no children"));
    main.append(heading(t("Tree"), t("Browse the znodes, or search all paths. A search shows the first 100 matches."), search("Any part of a path")), up, h(".tree", {}, h("div", {}, list, none, more), value));
    const go = path => { at = path; filter = ""; document.getElementById("search").value = ""; refresh(); };
    const row = (path, text, count) => h("button.row", { type: "button", onclick: () => go(path), "data-key": path }, code(text), h("span.small.quiet", {}, count ? t(count === 1 ? "1 child" : "{0} children", count.toLocaleString("en")) : ""));
    return d => {
      value.hidden = up.hidden = none.hidden = Boolean(d.paths);
      more.hidden = !d.more;
      more.textContent = d.paths ? t("There are more results. Type more of the path.") : t("{0} more children. Search to find them by name.", d.more);
      if (d.paths) { keep(list, d.paths, p => "f" + p, p => row(p, p, 0)); return; }
      const parts = d.path.split("/").slice(1).filter(Boolean);
      keep(up, ["", ...parts].map((p, i) => [i, p, "/" + parts.slice(0, i).join("/")]), x => x[2], ([i, p, path]) =>
        h("span", {}, i > 1 && "/", h("button.link.small", { type: "button", onclick: () => go(path), "data-key": path }, i ? p : "/")));
      keep(list, d.children, c => d.path + "/" + c.name, c => row((d.path === "/" ? "" : d.path) + "/" + c.name, c.name, c.children));
      none.hidden = d.children.length > 0;
      keep(value, [["about", d.path, d.version, d.bytes, d.is_ephemeral], ["value", d.path, d.value, d.hex]], x => x[0], ([part, path, ...x]) => part === "value" ? h("pre", { tabindex: "0" }, pretty(d) || t("(empty)"))
        : h(".pad", {}, h("h3", {}, code(path)), h("p.small.quiet", {}, t("version {0}, {1} bytes, {2}", x[0], x[1].toLocaleString("en"), t(x[2] ? "ephemeral" : "persistent")))));
    };
  } },
  state: { name: "State", ask: () => filter && owner ? "?" + new URLSearchParams({ path: owner, key: filter }) : "", draw(main) {
    const rows = h("div"), note = h("p.none"), found = h(".sheet", { hidden: true, role: "status" });
    const choice = h("select", { "aria-label": t("service"), onchange: e => { owner = e.target.value; refresh(); } });
    const lookup = h("section", { hidden: true }, h("h2", {}, t("Look up a key")), h(".lookup", {}, choice, search("The whole key, such as /items/5")), found);
    main.append(heading(t("State"), t("The data that services keep in the cell, and its limits.")),
      h(".sheet", {}, columns("usage", "service", "keys", "size of the keys", "stored responses", "size of the responses"), rows, note), lookup);
    return d => {
      note.hidden = d.state.length > 0;
      note.textContent = t("No service keeps its state in the cell.");
      lookup.hidden = !d.state.length;
      keep(rows, d.state, s => s.path, s => h(".row.usage", {}, h("span", {}, h("b", {}, s.name), s.chroot && h("p.small.quiet", {}, code(s.chroot))),
        gauge(t("keys"), s.keys.count, s.keys.count_max, counted), gauge(t("size of the keys"), s.keys.bytes, s.keys.bytes_max, sized),
        gauge(t("stored responses"), s.responses.count, s.responses.count_max, counted), gauge(t("size of the responses"), s.responses.bytes, s.responses.bytes_max, sized)));
      keep(choice, d.state.map(s => [s.path, s.name + (s.chroot && " (" + s.chroot + ")")]), x => x[0], ([path, name]) => h("option", { value: path }, name));
      if (!d.state.some(s => s.path === owner)) owner = d.state[0]?.path ?? "";
      if (choice.value !== owner) choice.value = owner;
      found.hidden = d.found === undefined;
      keep(found, d.found ? [["about", d.found.znode, d.found.bytes, d.found.changed_ms], ["value", d.found.value]] : [["none"]], x => x[0], ([part, ...x]) =>
        part === "none" ? h("p.none", {}, t("This key has no state, or you do not have permission to read it."))
          : part === "value" ? h("pre", { tabindex: "0" }, pretty({ value: x[0], hex: x[0] }))
            : h("p.pad.small.quiet", {}, t("{0} bytes, changed {1} ago, stored in {2}", counted(x[1]), since(x[2]), code(x[0]))));
    };
  } },
};
let at = "/", owner = ""; // the znode that the Tree shows, and the state in which a key is looked up
const counted = n => n.toLocaleString("en");
const sized = n => { const i = Math.min(3, Math.floor(Math.log2(n || 1) / 10)); return counted(Math.round(n / 1024 ** i * 10) / 10) + " " + ["B", "KiB", "MiB", "GiB"][i]; };
const gauge = (name, used, limit, shown) => h("div.gauge" + (limit === null || used < 0.8 * limit ? "" : used < 0.99 * limit ? ".look" : ".act"), {},
  h("span.label.small.quiet", {}, name), h("p.small", {}, used === null ? "–" : limit === null ? t("{0}, no known limit", shown(used)) : t("{0} of {1}", shown(used), shown(limit))),
  limit !== null && h("progress", { value: limit ? used : 1, max: limit || 1, "aria-label": name }));
const marked = p => /^(\/|synod state )/.test(p) ? code(p) : h("b", {}, String(p));
const valuesOf = v => [...Object.entries(v.values || {}).map(([n, x]) => [n, x, ""]), ...Object.entries(v.environments || {}).flatMap(([e, values]) => Object.entries(values).map(([n, x]) => [n, x, e]))];
const indented = json => { // the numbers stay as they are written: JavaScript would round large ones
  let depth = 0;
  const line = change => "\n" + "  ".repeat(depth += change);
  return json.replace(/"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g, part =>
    /^["]/.test(part) ? part : /^\s/.test(part) ? "" : part.length > 1 ? part[0] + part.at(-1) : part === ":" ? ": " : part === "," ? "," + line(0) : /[{[]/.test(part) ? part + line(1) : line(-1) + part);
};
const pretty = d => {
  try { JSON.parse(d.value); return indented(d.value); } catch { /* not JSON */ }
  return /[\u0000-\u0008\ufffd]/.test(d.value) ? d.hex : d.value;
};

/* ---- questions before anything is changed; `attempt` tries first what is asked for, and returns what to say about it ---- */
const ask = (title, lines, verb, run, fields = [], attempt = null) => {
  const wrong = h("p.small.act", { role: "alert" }), said = h("ul.small", { role: "status" }), yes = h("button.sure", { value: "yes" }, attempt ? t("Validate") : t(verb));
  let tried = !attempt;
  const d = h("dialog", { "aria-labelledby": "asked", onclose: () => d.remove() }, h("form", { method: "dialog", onsubmit: async e => {
    e.preventDefault();
    const form = new FormData(e.target);
    yes.disabled = true;
    wrong.textContent = "";
    try {
      if (tried) { await run(form.get("why"), form); d.close(); await refresh(); return; }
      said.replaceChildren(...(await attempt(form)).filter(Boolean).map(l => h("li", {}, l)));
      tried = true;
      yes.textContent = t(verb);
    } catch (failed) { wrong.textContent = failed.message; }
    yes.disabled = false;
  } }, h("h2", { id: "asked" }, title), h("ul.small", {}, lines.filter(Boolean).map(l => h("li", {}, l))),
    h("div", { oninput: () => { if (attempt) { tried = false; yes.textContent = t("Validate"); said.replaceChildren(); } } }, fields),
    h("label.small", {}, t("Reason (written to the log)"), h("input", { name: "why", maxlength: 200 })), said, wrong,
    h(".doing", {}, h("button", { type: "button", onclick: () => d.close() }, t("Cancel")), yes)));
  document.body.append(d);
  d.showModal();
};
const breakLock = l => ask(t("Break {0}?", code(l.path)), [
  l.queue[0].host ? t("{0} is notified immediately, and its work is cancelled. Work that cannot be cancelled keeps running, and its writes are rejected only if your database checks fencing tokens.", who(l.queue[0]))
    : t("{0} may keep running as if it still held the lock, unless it uses synod's client. Stop its process first.", who(l.queue[0])),
  l.holders > 1 ? t("Other holders that keep the lock: {0}.", l.holders - 1) : l.waiting ? t("Next holder: {0}", who(l.queue[1])) : t("No other clients are waiting.")],
"Break the lock", why => operate("break-lock", { path: l.path, node: l.queue[0].node, why }));
const differences = v => h("ul.diff.small", {}, v.changes.map(c => h("li", {}, code(c.name), c.environment && [" (", c.environment, ")"], ": ",
  c.before === null ? t("default") : h("del", {}, code(c.before)), " → ", c.after === null ? t("default") : h("ins", {}, code(c.after)))));
const judged = (s, answer) => [
  answer.tried_by ? t("{0} validated the change and accepted it.", code(answer.tried_by)) : t("No instances are running, so the values were not validated."),
  answer.unknown.length > 0 && t("That instance does not know {0}. Only another version of your application could use it.", code(answer.unknown.join(", "))),
  s.instances.length > 0 && (s.instances.length === 1 ? t("1 instance will use the change as soon as you publish it.") : t("{0} instances will use the change as soon as you publish it.", s.instances.length))];
const changeSetting = (s, name, value, where) => {
  const field = (label, props) => h("label.small", {}, label, h("input", props));
  const asked = form => {
    const change = { path: s.path, seen: s.now.version, environment: form.get("environment"), force: form.has("force") };
    if (form.get("reset")) return { ...change, reset: [form.get("name")] };
    return { ...change, typed: { [form.get("name")]: form.get("value") } };
  };
  ask(t("Change {0}?", code(s.path)), [t("A running instance validates the value first. A rejected value is not published.")], "Publish",
    (why, form) => operate("settings", { ...asked(form), why }),
    [field(t("Name"), { name: "name", value: name, required: true, autocomplete: "off" }), field(t("Value, as JSON or text"), { name: "value", value: typedAs(value), autocomplete: "off" }),
      field(t("Only in this environment"), { name: "environment", value: where, autocomplete: "off" }), h("label.small.check", {}, h("input", { type: "checkbox", name: "reset" }), t("Reset to the default")),
      h("label.small.check", {}, h("input", { type: "checkbox", name: "force" }), t("Force: allow a name that no instance knows"))],
    async form => judged(s, await operate("settings", { ...asked(form), only_try: true })));
};
const typedAs = json => json.startsWith('"') && !isJson(JSON.parse(json)) && !/[\r\n]/.test(JSON.parse(json)) ? JSON.parse(json) : json; // a text of one line needs no quotes
const isJson = text => { try { JSON.parse(text); return true; } catch { return false; } };
const backTo = (s, v) => {
  const asked = { path: s.path, back: v.version, seen: s.now.version };
  ask(t("Roll back {1} to version {0}?", v.version, code(s.path)), [t("The values of that version are published again as a new version.")], "Publish", why => operate("settings", { ...asked, why }), [],
    async () => judged(s, await operate("settings", { ...asked, only_try: true })));
};
const drain = (service, i, undo) => {
  const others = service.instances.filter(o => o !== i && o.weight > 0).length, name = code(i.address || i.name);
  const asked = { service: service.name, instance: i.address || i.name, undo }; // it may have an entry for callers and one for keys
  if (undo) ask(t("Resume {0}?", name), [t("The instance receives new requests immediately, with its configured weight."), i.shards !== null && t("It owns a share of the keys again.")], "Resume", why => operate("drain", { ...asked, why }));
  else ask(t("Drain {0}?", name), [
    t("Callers send new requests to other instances. Requests in flight finish normally."), i.in_flight > 0 && t("Requests in flight, as reported by callers: {0}.", i.in_flight),
    others ? t(others === 1 ? "1 other instance is serving." : "{0} other instances are serving.", others) : t("No other instance is serving, so this instance keeps receiving requests until another one starts."),
    i.shards !== null && t("Other instances take over its {0} shards as the requests in flight finish.", i.shards),
    t("The instance stays drained until you resume it or restart it.")],
  "Drain", why => operate("drain", { ...asked, why }));
};
const handOver = () => ask(t("Transfer leadership to another replica?"), [t("Writes pause for about 0.1 s. Clients keep their locks and sessions.")], "Transfer leadership", why => operate("transfer-leader", { why }));

/* ---- frame ---- */
const here = () => { const id = (location.hash.slice(1) || "now").split(":")[0]; return Object.hasOwn(pages, id) ? id : "now"; };
const decoded = text => { try { return decodeURIComponent(text); } catch { return text; } }; // a user may have typed it
const menu = () => {
  const stuck = cell.troubles.filter(x => x.kind === "act").length;
  keep(document.querySelector("nav"), Object.entries(pages).map(([id, p]) => [id, p.name, id === here(), id === "now" ? stuck : 0]), x => x[0],
    ([id, name, is, n]) => h("a", { href: "#" + id, "aria-current": is && "page" }, t(name), n > 0 && h("b", {}, String(n))));
};
const notice = () => {
  const old = document.getElementById("notice");
  const text = lost ? t("Replica {0} is not responding. Retrying every second. The data shown is {1} old.", cell.id ?? "", since(lost))
    : refused ? refused : !cell.readable && cell.id ? t("Replica {0} cannot reach a majority. The data shown may be stale, and you cannot make changes here.", cell.id) : null;
  if (!text) { old?.remove(); return; }
  const made = h("p.notice" + (lost ? ".act" : ""), { id: "notice", role: "alert" }, text);
  if (old) { if (old.textContent !== made.textContent) old.replaceWith(made); } else document.querySelector("main").prepend(made);
};
let turns = 0, running = 0, refused = ""; // `running` is the turn that waits for its answer
const refresh = async () => { // each call replaces the one before, which may still wait for its answer
  const turn = running = ++turns, id = here(), p = pages[id];
  try {
    const due = id === "now" || lost || readable !== cell.readable || Math.abs(Date.now() - menuAt) > MENU;
    const first = due ? await fetched("now") : cell;
    const mine = id === "now" ? first : await fetched(id, p.ask ? p.ask() : "");
    if (turn !== running || id !== here()) return;
    if (due) menuAt = Date.now();
    heard(first);
    refused = "";
    if (!page) show(false);
    page(mine);
  } catch (failed) {
    if (turn !== running) return;
    if (failed instanceof Refused) { lost = 0; refused = failed.message; } else lost = lost || seenAt || now();
    if (!page) document.querySelector("main").replaceChildren(h("p.none", {}, failed.message));
  }
  running = 0;
  menu();
  notice();
};
let seenAt = 0;
const heard = first => {
  cell = first;
  lost = 0;
  seenAt = now();
  document.querySelector(".name span").textContent = cell.cell_id.slice(0, 8);
  document.querySelector("footer span").textContent = t("Data from replica {0}", cell.id) + (cell.looked_ms ? " · " + t("locks last scanned {0} ago", span(now() - cell.looked_ms)) : "");
};
const show = focus => {
  const main = document.querySelector("main");
  main.replaceChildren();
  document.documentElement.lang = lang === "zh" ? "zh-CN" : "en";
  document.title = t(pages[here()].name) + " – synod";
  document.querySelector("footer").replaceChildren(h("span", {}, cell.id ? t("Data from replica {0}", cell.id) : ""), h("span", {}, t("Shortcuts: {0} to search, {1} to {2} to switch tabs", "/", 1, Object.keys(pages).length)));
  page = pages[here()].draw(main);
  if (focus) main.querySelector("h1")?.focus({ preventScroll: true });
};
const turnTo = async focus => {
  filter = here() === "locks" ? decoded(location.hash.slice(1).split(":").slice(1).join(":")) : "";
  show(focus);
  await refresh();
  const wanted = document.getElementById("lock:" + filter);
  if (wanted) wanted.open = true;
};
addEventListener("hashchange", () => { scrollTo(0, 0); turnTo(true); });
addEventListener("keydown", e => {
  if (e.target.matches("input, textarea, select") || e.ctrlKey || e.metaKey || e.altKey || document.querySelector("dialog[open]")) return;
  const field = document.getElementById("search"), id = Object.keys(pages)[e.key - 1];
  if (e.key === "/" && field) { e.preventDefault(); field.focus(); } else if (id) location.hash = id;
});
const tools = () => document.querySelector(".tools").replaceChildren(
  h("button", { type: "button", lang: lang === "zh" ? "en" : "zh", "aria-label": "English / 中文", onclick: () => { lang = lang === "zh" ? "en" : "zh"; store("lang", lang); tools(); turnTo(); } }, lang === "zh" ? "en" : "中"),
  h("button", { type: "button", "aria-label": t("light / dark"), onclick: () => {
    const r = document.documentElement, dark = r.dataset.theme ? r.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
    r.dataset.theme = dark ? "light" : "dark";
    store("theme", r.dataset.theme);
  } }, "◐"));
if (asked.get("theme") || stored("theme")) document.documentElement.dataset.theme = asked.get("theme") || stored("theme");
tools();
turnTo();
setInterval(tick, 1000);
setInterval(() => { if (!document.hidden && !running) refresh(); }, 1000); // over a slow link an answer takes longer than a second
addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
