/* The Settings tab. */
import { fetched, operate } from "./api.js";
import { ask, consent } from "./dialog.js";
import { code, h, keep, quoted } from "./dom.js";
import { since } from "./format.js";
import { t } from "./language.js";
import { button, chrootLabel, chrootOf, columns, command, heading, nothing, withNested } from "./parts.js";

const pathInCell = (s) => chrootOf(s) + s.path;

const differences = (v) =>
  h(
    "ul.diff.small",
    {},
    v.changes.map((c) =>
      h(
        "li",
        {},
        code(c.name),
        c.environment && [" (", c.environment, ")"],
        ": ",
        c.before === null ? t("default") : h("del", {}, code(c.before)),
        " → ",
        c.after === null ? t("default") : h("ins", {}, code(c.after)),
      ),
    ),
  );

const judged = (s, answer) => [
  answer.tried_by
    ? t("{0} validated the change and accepted it.", code(answer.tried_by))
    : t("No instances are running, so the values were not validated."),
  answer.unknown.length > 0 &&
    t(
      "That instance does not know {0}. Only another version of your application could use it.",
      code(answer.unknown.join(", ")),
    ),
  s.instances.length > 0 &&
    (s.instances.length === 1
      ? t("1 instance will use the change as soon as you publish it.")
      : t("{0} instances will use the change as soon as you publish it.", s.instances.length)),
];

const authorOf = (v) => (v.by === "an operator" ? t("an operator") : v.by);

const publishedMeanwhile = (v) => [
  h("span.look", {}, t("Version {0} was published by {1} after you opened this dialog.", v.version, authorOf(v))),
  differences(v),
];

/** `asked` makes the request from the form. Publishing succeeds only on top of the version that the validation has shown. */
const askToPublish = (s, title, effect, asked, fields) => {
  const path = pathInCell(s);
  let seen;
  const validate = async (form) => {
    const answer = await operate("settings", { path, ...asked(form), only_try: true });
    const d = await fetched("settings");
    const latest = withNested(d.settings, d).find((other) => pathInCell(other) === path) ?? s;
    seen = latest.now.version;
    const newer = latest.history.filter((v) => v.version > s.now.version).reverse();
    return [...newer.map(publishedMeanwhile), ...judged(latest, answer), seen !== s.now.version && consent()];
  };
  ask(title, [effect], "Publish", (why, form) => operate("settings", { path, ...asked(form), seen, why }), fields, validate);
};

const changeSetting = (s, name, value, where) => {
  const field = (label, props) => h("label.small", {}, label, h("input", props));
  const asked = (form) => {
    const change = { environment: form.get("environment"), force: form.has("force") };
    if (form.get("reset")) return { ...change, reset: [form.get("name")] };
    return { ...change, typed: { [form.get("name")]: form.get("value") } };
  };
  askToPublish(
    s,
    t("Change {0}?", code(pathInCell(s))),
    t("A running instance validates the value first. A rejected value is not published."),
    asked,
    [
      field(t("Name"), { name: "name", value: name, required: true, autocomplete: "off" }),
      field(t("Value, as JSON or text"), { name: "value", value: typedAs(value), autocomplete: "off" }),
      field(t("Only in this environment"), { name: "environment", value: where, autocomplete: "off" }),
      h("label.small.check", {}, h("input", { type: "checkbox", name: "reset" }), t("Reset to the default")),
      h(
        "label.small.check",
        {},
        h("input", { type: "checkbox", name: "force" }),
        t("Force: allow a name that no instance knows"),
      ),
    ],
  );
};

const typedAs = (json) =>
  json.startsWith('"') && !isJson(JSON.parse(json)) && !/[\r\n]/.test(JSON.parse(json)) ? JSON.parse(json) : json; // a text of one line needs no quotes
const isJson = (text) => {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
};

const backTo = (s, v) =>
  askToPublish(
    s,
    t("Roll back {1} to version {0}?", v.version, code(pathInCell(s))),
    t("The values of that version are published again as a new version."),
    () => ({ back: v.version }),
    [],
  );

/** A default, or the reason why it is not shown. */
const defaultOf = (field) => {
  if (field.default !== null) return code(field.default);
  const reasons = { required: t("required"), computed: t("computed"), hidden: t("hidden"), secret: t("secret") };
  return h("i.small", {}, Object.hasOwn(reasons, field.kind) ? reasons[field.kind] : "–");
};

const currentOf = (field) => {
  if ("" in field.values) return h("code.published", {}, field.values[""]);
  if (field.set_by) return h("i.small.quiet", {}, t("set by {0}", field.set_by));
  return h("span.quiet", {}, field.default === null ? "–" : code(field.default));
};

const fieldRows = (s, field) => {
  const change = (where, value) =>
    field.kind === "secret"
      ? h("span")
      : button("Change…", () => changeSetting(s, field.name, value, where), `change ${where} ${field.name}`);
  const isWhole = field.default !== null && isJson(field.default); // a long default is cut
  const overridden =
    field.overridden_in === 1
      ? t("An environment variable overrides it in 1 instance.")
      : t("An environment variable overrides it in {0} instances.", field.overridden_in);
  return [
    h(
      ".row.setting",
      {},
      h("span", {}, code(field.name), field.about && h("p.small.quiet", {}, field.about)),
      h("code.quiet", { "data-label": t("type") }, field.type || "–"),
      h("span.quiet", { "data-label": t("default") }, defaultOf(field)),
      h(
        "span",
        { "data-label": t("current value") },
        currentOf(field),
        field.kind === "unknown" && h("p.small.look", {}, t("The application has no such field.")),
        field.overridden_in > 0 && h("p.small.quiet", {}, overridden),
      ),
      change("", field.values[""] ?? (isWhole ? field.default : "")),
    ),
    Object.entries(field.values)
      .filter(([where]) => where)
      .map(([where, value]) =>
        h(
          ".row.setting.environment",
          {},
          h("span.small.quiet", {}, t("only in {0}", code(where))),
          h("span"),
          h("span"),
          h("span", {}, h("code.published", {}, value)),
          change(where, value),
        ),
      ),
  ];
};

const history = (s) =>
  h(
    "details.more",
    {},
    h("summary", { "data-key": "past" }, t("History")),
    h(
      "ol.sheet.events.versions",
      {},
      s.history.map((v) =>
        h(
          "li",
          {},
          h("span.small.quiet", {}, t("version {0}", v.version)),
          h(
            "div",
            {},
            h(
              "p.small",
              {},
              v.why && [h("b", {}, v.why), " "],
              h(
                "span.quiet",
                {},
                authorOf(v),
                " ",
                Date.parse(v.at) ? [" · ", t("{0} ago", since(Date.parse(v.at), true))] : v.at,
              ),
            ),
            differences(v),
          ),
          h(
            "span",
            {},
            (s.is_overwritten || v.version !== s.now.version) &&
              button("Roll back…", () => backTo(s, v), "back " + v.version),
          ),
        ),
      ),
    ),
  );

const settingsSection = (s) => {
  const running = t(s.instances.length === 1 ? "1 running instance" : "{0} running instances", s.instances.length);
  return h(
    "section",
    {},
    h(
      "h2",
      {},
      h("span", {}, code(s.path), " ", chrootLabel(s)),
      h("span.small.quiet", {}, t("version {0}", s.now.version), " · ", running),
    ),
    s.is_overwritten &&
      h(
        "p.notice",
        {},
        t(
          "Another client has overwritten these settings. Their last version is shown here. To restore it, roll back to it under History.",
        ),
      ),
    s.instances
      .filter((i) => i.refused)
      .map((i) =>
        h(
          "p.notice",
          {},
          t("{0} rejected the update and stays at version {1}: {2}", code(i.name), i.version, i.refused),
        ),
      ),
    h(
      ".sheet",
      {},
      columns("setting", "name", "type", "default", "current value", ""),
      s.fields.map((field) => fieldRows(s, field)),
      !s.fields.length && h("p.none", {}, t("All settings have their default values.")),
    ),
    h(
      ".doing",
      {},
      h("code.quiet", {}, command("synod settings set " + quoted(s.path) + " NAME=VALUE", s)),
      button("Set another value…", () => changeSetting(s, "", "", ""), "set"),
    ),
    s.history.length > 0 && history(s),
  );
};

export const settingsTab = {
  name: "Settings",
  draw(main) {
    const [all, note] = [h(".stack"), h("p.none", { hidden: true })];
    main.append(
      heading(t("Settings"), t("The fields of your settings classes. Published values are highlighted.")),
      all,
      note,
    );
    return (d) => {
      const settings = withNested(d.settings, d);
      note.hidden = settings.length > 0;
      note.textContent = nothing(d, t("No application has settings below /settings."));
      keep(all, settings, pathInCell, settingsSection);
    };
  },
};
