/* The dialog that edits or deletes one record. Its JSON stays text all the way, because JavaScript would round numbers. */
import { OutcomeUnknown, fetched, operate } from "./api.js";
import { ask, consent } from "./dialog.js";
import { code, h } from "./dom.js";
import { pretty } from "./format.js";
import { t } from "./language.js";

const REQUEST_BYTES_MAX = 60_000; // a replica accepts 64 KiB, including the key and the reason

export const textOf = (record) => pretty({ value: record.value, hex: record.value });

export const isEditable = (record) =>
  Boolean(record.digest) && new Blob([JSON.stringify(textOf(record))]).size < REQUEST_BYTES_MAX;

/** Whether a record has this JSON text, apart from white space. Null stands for no record. */
const holds = (record, state) => (record && textOf(record)) === (state && textOf({ value: state }));

const noted = (warning) => h("b.look", {}, " ", t("Note: {0}", warning));

const whatHappened = (record, mayBeOwn) => {
  if (!record) return t("The record has been deleted since you opened it.");
  if (mayBeOwn) return t("The record has changed, possibly by your own request. It now holds:");
  return t("The record has changed since you opened it. It now holds:");
};

const newerValue = (record, mayBeOwn) => [
  h("p.small.look", {}, whatHappened(record, mayBeOwn)),
  record ? h("pre", { tabindex: "0" }, textOf(record)) : "",
  consent(),
];

/** `done` gets what to tell the operator afterwards. */
export const editRecord = (path, record, isDeletion, done) => {
  const { key } = record;
  let seen = record.digest,
    mayBeOwn = false; // whether a request of this dialog may have changed the record
  const newer = h(".newer", { hidden: true });
  const rows = Math.min(16, textOf(record).split("\n").length + 1);
  const text = h("textarea.code", { rows, spellcheck: "false" }, textOf(record));
  const run = async (why) => {
    const state = isDeletion ? null : text.value;
    const succeed = (warning) => done([t(isDeletion ? "{0} was deleted." : "{0} was saved.", code(key)), warning ? noted(warning) : ""]);
    try {
      succeed((await operate("record", { path, key, seen, state, why })).warning);
    } catch (failed) {
      mayBeOwn ||= failed instanceof OutcomeUnknown;
      // Whatever has failed, a newer value may be replaced only after the operator has seen it, and has agreed.
      const { found } = await fetched("state", "?" + new URLSearchParams({ path, key })).catch(() => ({}));
      const latest = found && (found.digest ?? ""); // null if it was deleted; no state has an empty digest
      if (latest !== undefined && latest !== seen) {
        if (mayBeOwn && holds(found, state)) return succeed("");
        seen = latest;
        newer.replaceChildren(...newerValue(found, mayBeOwn));
        newer.hidden = false;
      }
      throw failed;
    }
  };
  if (isDeletion) {
    const effect = t("The record disappears from all lists and queries. Only a backup can bring it back.");
    ask(t("Delete {0}?", code(key)), [effect], t("Delete"), run, [h("pre", { tabindex: "0" }, textOf(record)), newer]);
  } else {
    const effect = /\/system:[^/]*$/.test(path)
      ? t("The record is saved under its key's lock, like any other write.")
      : t("A running instance checks the record, and saves it like any other write.");
    ask(t("Edit {0}", code(key)), [effect], t("Save"), run, [h("label.small", {}, t("Record, as JSON"), text), newer]);
  }
};
