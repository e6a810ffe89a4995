/* The Calls tab. */
import { operate } from "./api.js";
import { ask } from "./dialog.js";
import { code, h, keep } from "./dom.js";
import { counted, moment, now, since, span } from "./format.js";
import { t } from "./language.js";
import { button, chrootLabel, columns, heading, nothing, stateCommand } from "./parts.js";

const OLD_MS = 15000; // counts that are older show their age

const command = (service, option) => stateCommand(service, option + (service.store === "cell" ? "" : " --database URL"));

const actions = ({ path, id, to, arguments: given, failures }) => {
  const which = [given && t("Arguments: {0}", code(given)), t("Task ID: {0}", code(id))];
  const run = (action) => (why) => operate("call", { path, id, action, why });
  const retry = () =>
    ask(
      failures ? t("Retry the task {0} now?", code(to)) : t("Run the task {0} now?", code(to)),
      [...which, t("The task becomes due now, even if it is a timer. A running instance finds it within 10 s.")],
      failures ? t("Retry") : t("Run now"),
      run("retry"),
    );
  const drop = () =>
    ask(
      t("Drop the task {0}?", code(to)),
      [...which, t("Its changes are never applied, but the write that sent it stays saved. You cannot undo this.")],
      t("Drop"),
      run("drop"),
    );
  const first = failures ? button("Retry…", retry, "retry") : button("Run now…", retry, "retry");
  return h(".doing", {}, first, button("Drop…", drop, "drop"));
};

const callRow = (call) =>
  h(
    ".row.call",
    {},
    h("div", {}, code(call.to), call.arguments && h("p", {}, code(call.arguments)), h("p.quiet", {}, code(call.id))),
    h(
      "div",
      {},
      call.failures > 0 && h("span.badge.act", {}, t("failures: {0}", counted(call.failures))),
      call.is_overdue && h("span.badge.look", {}, t("overdue")),
      !call.failures && !call.is_overdue && h("span.badge.note", {}, t("pending")),
    ),
    call.is_set_aside
      ? h("div", {}, h("span.badge.act", {}, t("set aside")))
      : h("span.small", { "data-due": call.due_ms, title: moment(call.due_ms) }),
    call.store === "cell" && actions(call),
    call.error && h("p.error.act", {}, code(call.error)),
  );

const groupRow = (group) =>
  h(
    ".row.task-group",
    {},
    h("div", {}, code(group.function)),
    group.error ? h("p.error.act", {}, code(group.error)) : h("span.quiet", {}, t("has not failed")),
    h("span.right", {}, counted(group.calls)),
  );

const title = (service) =>
  h(
    "h2",
    {},
    h("span", {}, service.name, " ", chrootLabel(service)),
    h(
      "span.small.quiet",
      {},
      t("{0} pending, {1} overdue, {2} failing", ...[service.pending, service.overdue, service.failing].map(counted)),
      service.counted_ms && [" · ", t("counted {0} ago", since(service.counted_ms, true))],
    ),
  );

const hints = (service) =>
  h(
    "div.small.quiet.under",
    {},
    service.hasMore && h("p", {}, t("To list more tasks, run {0}", command(service, "--calls"))),
    service.hasMany && h("p", {}, t("To retry all tasks of a function, run {0}", command(service, "--retry FUNCTION"))),
    service.hasMany && h("p", {}, t("To drop all tasks of a function, run {0}", command(service, "--drop FUNCTION"))),
    service.store !== "cell" && [
      h("p", {}, t("These tasks are in PostgreSQL. To retry a task, run {0}", command(service, "--retry ID"))),
      h("p", {}, t("To drop a task, run {0}", command(service, "--drop ID"))),
    ],
  );

const section = () =>
  h(
    "section.calls",
    {},
    h("div"),
    h(".sheet.task-groups", {}, columns("task-group", "function", "last error", "tasks"), h("div")),
    h(".sheet", {}, columns("call", "task", "status", "due", ""), h("div")),
    h("div"),
  );

const fill = ({ children: [top, summary, sheet, bottom] }, service) => {
  const { name, chroot, store, path, pending, overdue, failing, calls, groups = [] } = service;
  const counted_ms = now() - service.counted_ms > OLD_MS && service.counted_ms;
  keep(top, [{ name, chroot, pending, overdue, failing, counted_ms }], () => 0, title);
  summary.hidden = !groups.length;
  keep(summary.lastChild, groups, (group) => `${group.function} ${group.error}`, groupRow);
  keep(
    sheet.lastChild,
    calls.map((call) => ({ ...call, path, store })),
    (call) => call.id,
    callRow,
  );
  keep(bottom, [{ name, chroot, store, hasMore: pending > calls.length, hasMany: pending > 1 }], () => 0, hints);
};

export const callsTab = {
  name: "Tasks",
  draw(main) {
    const [list, note] = [h(".stack"), h("p.sheet.none", { hidden: true })];
    main.append(heading(t("Tasks"), t("Tasks and timers that are stored and have not succeeded yet.")), list, note);
    return (d) => {
      const services = d.calls.filter((service) => service.pending);
      note.hidden = services.length > 0;
      note.textContent = nothing(d, t("No tasks are pending."));
      keep(
        list,
        services.map((service) => service.path),
        String,
        section,
      );
      services.forEach((service, i) => fill(list.children[i], service));
      for (const e of list.querySelectorAll("[data-due]")) {
        const left = e.dataset.due - now();
        e.textContent = left > 0 ? t("in {0}", span(left)) : t("{0} ago", span(-left, true));
      }
    };
  },
};
