/* The Overview tab: what is wrong and what to do, the last minutes, the replicas, services and jobs, and lock waits. */
import { operate } from "./api.js";
import { ask } from "./dialog.js";
import { code, h, keep } from "./dom.js";
import { counted, moment, since, span } from "./format.js";
import { cellGraphs, missingSamples } from "./graphs.js";
import { t } from "./language.js";
import { lockHead, lockRow } from "./locks.js";
import { button, columns, heading, marked } from "./parts.js";
import { edgeSites } from "./sites.js";
import { summary } from "./summary.js";
import { trafficOverview } from "./traffic.js";

const NEVER_MS = Date.UTC(9999, 11, 31); // the expiry date of a certificate that never expires

const verdict = ({ critical, warnings, leader, held, waiting, isPartial }) => {
  const problems = t(critical === 1 ? "1 problem needs action" : "{0} problems need action", critical);
  const allClear = t(isPartial ? "No problems in what you may read" : "The cell is healthy");
  const title = critical ? problems : warnings ? t("Running, with warnings") : allClear;
  const locks = t(held === 1 ? "1 lock held" : "{0} locks held", counted(held));
  const waiters = t(waiting === 1 ? "1 client waiting" : "{0} clients waiting", counted(waiting));
  return heading(
    [h("span.dot." + (critical ? "act" : warnings ? "look" : "good")), title],
    [
      leader === null ? t("No leader is known.") : t("Replica {0} is the leader.", leader),
      " ",
      t("{0}, {1}.", locks, waiters),
    ],
    h("span.unseen", { role: "status" }, t("{0} critical, {1} to check", critical, warnings)),
  );
};

/* ---- findings ---- */
const withCommands = (text) => text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? code(part) : part));

/** A sentence of a finding is its text, followed by the values of its placeholders. Backticks mark a command. */
const sentence = ([text, ...values]) =>
  text === "{0}"
    ? withCommands(String(values[0]))
    : t(text)
        .split(/`([^`]+)`/)
        .map((part, i) =>
          i % 2
            ? code(part.replace(/\{(\d)\}/g, (_, n) => values[n]))
            : part.split(/\{(\d)\}/).map((piece, n) => (n % 2 ? marked(values[piece]) : piece)),
        );

/** The tab that shows more about a finding. */
const placeOf = (finding) => {
  if (finding.locks) return "#locks:" + encodeURIComponent(finding.locks[0]);
  if (finding.state) return "#state";
  return finding.tab && "#" + finding.tab;
};

const findingRow = (finding) =>
  h(
    ".trouble",
    {},
    h(
      "span.badge." + finding.kind,
      {},
      t(finding.kind === "act" ? "critical" : finding.kind === "look" ? "warning" : "note"),
    ),
    h(
      "div",
      {},
      h("h3", {}, sentence(finding.title), " ", finding.at_ms > 0 && h("span.quiet.small", {}, since(finding.at_ms))),
      finding.why.map((why) => h("p.why", {}, sentence(why))),
      finding.advice?.length > 0 &&
        h(
          "p.advice",
          {},
          h("span.label", {}, t("What to do")),
          h(
            "span",
            {},
            finding.advice.map((one) => [sentence(one), " "]),
          ),
        ),
    ),
    h(".doing", {}, placeOf(finding) && h("a.button", { href: placeOf(finding) }, t("Show"))),
  );

/* ---- replicas ---- */
const transferLeadership = () =>
  ask(
    t("Transfer leadership to another replica?"),
    [t("Writes pause for about 0.1 s. Clients keep their locks and sessions.")],
    "Transfer leadership",
    (why) => operate("transfer-leader", { why }),
  );

/** The role of a replica, and its color. This replica's opinion of the leader is newer than the others' reports. */
const roleOf = (replica, leader) => {
  if (!replica.connected) return [t("unreachable"), "act"];
  if (leader === null) return [t("no leader"), "look"];
  if (replica.id === leader) return [t("leader"), "good"];
  if (replica.ready === false) return [t("not ready"), "look"];
  if (replica.responds === false) return [t("status unknown"), "look"];
  return [
    t(replica.member === "observer" ? "observer" : replica.member === "learner" ? "learner" : "follower"),
    "good",
  ];
};

const replicaItem = (replica, cell) => ({
  id: replica.id,
  isHere: replica.is_here,
  leads: replica.id === cell.leader,
  host: replica.host,
  role: roleOf(replica, cell.leader),
  version: replica.version ?? "–",
  lag: replica.connected ? replica.lag : null,
  clients: replica.clients ?? null,
  uptime: replica.uptime_ms ? span(replica.uptime_ms, true) : "–",
});

const replicaRow = (r) =>
  h(
    ".row.replica",
    {},
    h(
      "span",
      {},
      h("span.dot." + r.role[1]),
      h("b", {}, t("Replica {0}", r.id)),
      " ",
      r.isHere && h("span.quiet.small", {}, t("this replica")),
    ),
    h(
      "span",
      {},
      h(
        r.role[1] !== "good" ? "span.small." + r.role[1] : r.leads ? "span.badge.leads" : "span.small.quiet",
        {},
        r.role[0],
      ),
    ),
    h("code.cut.quiet", { title: r.host }, r.host),
    h(
      "span.right.small",
      { "data-label": t("lag") },
      r.lag === null ? "–" : t(r.lag === 1 ? "1 slot" : "{0} slots", counted(r.lag)),
    ),
    h("span.right.small", { "data-label": t("clients") }, r.clients === null ? "–" : counted(r.clients)),
    h("span.right.small.quiet", { "data-label": t("version") }, r.version),
    h("span.right.small.quiet", { "data-label": t("uptime") }, r.uptime),
  );

const logLine = (line) =>
  h(
    "li",
    {},
    h("span.small.quiet", {}, t("{0} ago", since(line.at_ms, true))),
    h("code" + (line.is_bad ? ".look" : ""), {}, line.text),
  );

export const overviewTab = {
  name: "Overview",
  ask: missingSamples,
  draw(main) {
    const [title, troubles, notes, replicas, transfer, waits] = [
      h("div"),
      h(".sheet"),
      h(".sheet.notes"),
      h("div"),
      h("span"),
      h("div"),
    ];
    const [figures, updateGraphs] = cellGraphs();
    const [requests, updateRequests] = trafficOverview();
    const facts = h("p.under.small.quiet");
    const [sites, updateSites] = edgeSites();
    const [applications, updateSummary] = summary();
    const lockWaits = h(
      "section",
      { hidden: true },
      h("h2", {}, t("Longest lock waits"), h("a", { href: "#locks" }, t("All locks"))),
      h(".sheet", {}, lockHead(), waits),
    );
    const lines = h("ul.sheet.events");
    const log = h("details.more", { hidden: true }, h("summary", {}, t("Recent log lines")), lines);
    const replicaHead = columns("replica", "replica", "role", "HTTP address", "lag", "clients", "version", "uptime");
    main.append(
      title,
      troubles,
      figures,
      requests,
      h("section", {}, h("h2", {}, t("Replicas"), transfer), h(".sheet", {}, replicaHead, replicas), facts),
      sites,
      applications,
      lockWaits,
      notes,
      log,
    );
    return (cell) => {
      const critical = cell.troubles.filter((one) => one.kind === "act").length;
      const { leader, held, waiting } = cell;
      const [warnings, isPartial] = [cell.troubles.length - critical, cell.denied.length > 0];
      keep(title, [{ critical, warnings, leader, held, waiting, isPartial }], () => 0, verdict);
      for (const [list, findings] of [
        [troubles, cell.troubles],
        [notes, cell.notes ?? []],
      ]) {
        list.hidden = !findings.length;
        keep(list, findings, (one) => one.id, findingRow);
      }
      updateGraphs(cell);
      updateRequests(cell.traffic ?? []);
      updateSites(cell);
      updateSummary(cell);
      keep(
        replicas,
        cell.replicas.map((one) => replicaItem(one, cell)),
        (one) => one.id,
        replicaRow,
      );
      const mayTransfer = leader === cell.id && cell.replicas.length > 1;
      keep(
        transfer,
        mayTransfer ? [0] : [],
        () => 0,
        () => button("Transfer leadership…", transferLeadership, "transfer", ".link"),
      );
      const expiry =
        cell.certificate_ms &&
        (cell.certificate_ms >= NEVER_MS
          ? t("This replica's certificate never expires.")
          : t("This replica's certificate expires on {0}.", moment(cell.certificate_ms).split(/,? /)[0]));
      const chroots = cell.chroots.length > 0 && t("This page includes the applications that keep their data under their own path prefix (chroot): {0}.", cell.chroots.join(", "));
      const factsText = [t("The cell has {0} znodes.", counted(cell.znodes)), chroots, expiry].filter(Boolean).join(" ");
      if (facts.textContent !== factsText) facts.textContent = factsText;
      keep(waits, cell.locks, (lock) => lock.path, lockRow);
      lockWaits.hidden = !cell.locks.length;
      log.hidden = !cell.events.length;
      keep(lines, cell.events, (line) => line.at_ms + line.text, logLine);
    };
  },
};
