/* The Overview's list of edge sites. The server sorts those that need attention first, and a long list is folded. */
import { h, keep } from "./dom.js";
import { span } from "./format.js";
import { t } from "./language.js";
import { columns } from "./parts.js";

const SHOWN = 8;

const stateText = (state) =>
  ({
    online: t("online"),
    behind: t("behind"),
    offline: t("offline"),
    rejected: t("rejected"),
    "never connected": t("never connected"),
  })[state];

/** Rounded up, so that it remains an upper bound. */
const ageText = (site) => {
  if (site.age_ms === null) return site.has_connected ? t("unknown") : "–";
  const unit = [86400000, 3600000, 60000].find((size) => site.age_ms >= size) ?? 1000;
  return "≤ " + span(Math.ceil(site.age_ms / unit) * unit, true);
};

const siteItem = (site) => ({ name: site.name, state: site.state, age: ageText(site), version: site.version ?? "–" });

const siteRow = ({ name, state, age, version }) =>
  h(
    ".row.site",
    {},
    h("span.cut", { title: name }, h("span.dot." + (state === "online" ? "good" : "look")), h("b", {}, name)),
    h("span.small." + (state === "online" ? "quiet" : "look"), {}, stateText(state)),
    h("span.right.small", { "data-label": t("age of data") }, age),
    h("span.right.small.quiet.cut", { "data-label": t("version") }, version),
  );

/** Return the section, and the function that updates it. */
export const edgeSites = () => {
  const [count, first, rest, more] = [h("span.small.quiet"), h("div"), h("div"), h("summary.small")];
  const folded = h("details.sites", {}, more, rest);
  const section = h(
    "section",
    { hidden: true },
    h("h2", {}, t("Edge sites"), count),
    h(".sheet", {}, columns("site", "site", "state", "age of data", "version"), first, folded),
  );
  const update = ({ sites }) => {
    const items = sites.map(siteItem);
    section.hidden = !items.length;
    folded.hidden = items.length <= SHOWN;
    for (const [element, text] of [
      [count, t("{0} of {1} online", items.filter((one) => one.state === "online").length, items.length)],
      [more, t("{0} more", items.length - SHOWN)],
    ]) {
      if (element.textContent !== text) element.textContent = text;
    }
    keep(first, items.slice(0, SHOWN), (one) => one.name, siteRow);
    keep(rest, items.slice(SHOWN), (one) => one.name, siteRow);
  };
  return [section, update];
};
