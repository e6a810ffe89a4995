/* The Overview's summary of services and jobs. */
import { h, keep } from "./dom.js";
import { counted, since } from "./format.js";
import { t } from "./language.js";
import { readableStateName } from "./names.js";
import { chrootLabel, nothing } from "./parts.js";

const row = (item, name, detail, status) =>
  h(
    ".row.brief",
    {},
    h("span.cut", { title: name }, h(item.is_healthy ? "span.dot.good" : "span.dot.look"), h("b", {}, name), " ", chrootLabel(item)),
    h("span.small.quiet.cut.right", {}, detail),
    h(item.is_healthy ? "span.small" : "span.small.look", {}, status),
  );

const serviceRow = (s) =>
  row(
    s,
    s.name,
    s.versions.join(", "),
    s.instances ? t("{0} of {1} serving", s.serving, s.instances) : s.is_down ? t("no instances") : "–",
  );

const namespaceRow = (n) =>
  row(n, readableStateName(n.name), n.versions.join(", "), n.workers ? t("{0} of {1} serving", n.serving, n.workers) : t("no workers"));

const jobRow = (job) =>
  row(job, job.app + "/" + job.title, job.began_ms > 0 && t("{0} ago", since(job.began_ms, true)), t(job.condition || job.state));

const list = (tab, title, empty, build) => {
  const [rows, note, link] = [h("div"), h("p.row.quiet"), h("a", { href: "#" + tab })];
  const update = (cell) => {
    const parts = [cell.summary[tab], tab === "services" && cell.summary.namespaces].filter(Boolean);
    const count = parts.reduce((sum, part) => sum + part.count, 0),
      items = parts.flatMap((part) => part.rows);
    link.textContent = t("Show all ({0})", counted(count));
    note.textContent = nothing({ is_partial: cell.denied.includes(tab) }, empty);
    link.hidden = rows.hidden = !count;
    note.hidden = count > 0;
    keep(rows, items, (item) => JSON.stringify([item.chroot, item.name, item.app, item.title]), build);
  };
  return { section: h("section", {}, h("h2", {}, title, link), h(".sheet", {}, note, rows)), update };
};

/** Returns the element, and the function that fills it. */
export const summary = () => {
  const lists = [
    list("services", t("Services"), t("No services are running."), (one) => ("workers" in one ? namespaceRow(one) : serviceRow(one))),
    list("jobs", t("Jobs"), t("There are no jobs."), jobRow),
  ];
  const both = h(".briefs", {}, lists.map(({ section }) => section));
  const update = (cell) => {
    for (const { update } of lists) update(cell);
  };
  return [both, update];
};
