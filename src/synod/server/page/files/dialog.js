/* The question before anything is changed. */
import { Refused } from "./api.js";
import { h } from "./dom.js";
import { t } from "./language.js";
import { view } from "./view.js";

/** What a failure means for the operator. It precedes the replica's reason, which is always in English. */
const leadIn = (failed, isChange) => {
  if (!isChange) return t("The validation did not succeed.");
  if (failed instanceof Refused) return t("The change was not applied.");
  return t("The change may have been applied. Check before you try again.");
};

/** A field that blocks the dialog until the operator agrees to write over somebody's newer change. */
export const consent = () =>
  h("label.check.small", {}, h("input", { type: "checkbox", required: true }), t("Apply my change anyway"));

/** `attempt` first tries what is asked for, and returns what to say about it. */
export const ask = (title, lines, verb, run, fields = [], attempt = null) => {
  const wrong = h("div.small.act", { role: "alert" }),
    said = h("ul.small", { role: "status" }),
    cancel = h("button", { type: "button", onclick: () => d.close() }, t("Cancel")),
    yes = h("button.sure", { value: "yes" });
  let tried,
    round = 0; // a validation counts only if no field has changed since it began
  const startOver = () => {
    round++;
    tried = !attempt;
    yes.textContent = tried ? t(verb) : t("Validate");
    said.replaceChildren();
  };
  // A change that was sent cannot be taken back, so the dialog stays until it can show the outcome.
  const allowClosing = (isAllowed) => {
    cancel.disabled = !isAllowed;
    d.setAttribute("closedby", isAllowed ? "closerequest" : "none");
  };
  const change = async (form) => {
    allowClosing(false);
    await run(form.get("why"), form);
    d.close();
    await view.refresh();
  };
  const validate = async (form) => {
    const started = round;
    const results = await attempt(form);
    if (round !== started) return;
    said.replaceChildren(...results.filter(Boolean).map((l) => h("li", {}, l)));
    tried = true;
    yes.textContent = t(verb);
  };
  const submit = async (e) => {
    e.preventDefault();
    const isChange = tried;
    yes.disabled = true;
    wrong.replaceChildren();
    try {
      await (isChange ? change : validate)(new FormData(e.target));
    } catch (failed) {
      wrong.append(h("p", {}, h("b", {}, leadIn(failed, isChange))), h("p", {}, failed.message));
      startOver();
    }
    yes.disabled = false;
    allowClosing(true);
  };
  const d = h(
    "dialog",
    {
      "aria-labelledby": "asked",
      oncancel: (e) => cancel.disabled && e.preventDefault(), // for browsers without `closedby`
      onclose: () => d.remove(),
    },
    h(
      "form",
      { method: "dialog", onsubmit: submit },
      h("h2", { id: "asked" }, title),
      h(
        "ul.small",
        {},
        lines.filter(Boolean).map((l) => h("li", {}, l)),
      ),
      h("div", { oninput: startOver }, fields),
      h("label.small", {}, t("Reason (written to the log)"), h("input", { name: "why", maxlength: 200 })),
      said,
      wrong,
      h(".doing", {}, cancel, yes),
    ),
  );
  startOver();
  document.body.append(d);
  d.showModal();
};
