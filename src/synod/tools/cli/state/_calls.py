"""`synod state NAME --calls`. It hides secret arguments, also in a call's key and error."""

import bisect
from typing import Any, Final

from synod.base import printable, shortened
from synod.base._internal import format_table
from synod.client._internal import agreed_time
from synod.formats.state import (
    CALL_OVERDUE_MS,
    CallCounter,
    CallFields,
    CallGroup,
    FunctionRecord,
    StoredCall,
    arguments_text,
    shown_call,
)
from synod.framework.state.admin import StateAdmin, all_calls
from synod.framework.state.commit import read_functions
from synod.tools.common import format_duration

SHOWN_MAX: Final = 20
"""For each status, so that many failing calls do not hide the overdue calls."""

_TARGET_CHARACTERS_MAX: Final = 80
_DAMAGED: Final = CallFields("?", {}, 1, "this record was not written by synod")


async def show_calls(admin: StateAdmin) -> tuple[object, str]:
    """Count all calls, also by function and error, and list the earliest of each status."""
    rows = await admin.rows(await admin.locate())
    functions, _ = await read_functions(admin.locator.cell, admin.name)
    now_ms = agreed_time.wall_ms()
    counts = dict.fromkeys(("pending", "overdue", "failing"), 0)
    earliest: dict[str, list[StoredCall]] = {"set aside": [], "failing": [], "overdue": [], "pending": []}
    set_aside, counter = 0, CallCounter()
    async for stored in all_calls(rows.calls):
        is_failing, is_overdue = (stored.fields() or _DAMAGED).failures > 0, now_ms - stored.due_ms > CALL_OVERDUE_MS
        counter.add(stored.value)
        counts["pending"] += 1
        counts["overdue"] += is_overdue
        counts["failing"] += is_failing
        set_aside += stored.is_set_aside
        status = "failing" if is_failing else "overdue" if is_overdue else "pending"
        status = "set aside" if stored.is_set_aside else status
        bisect.insort(earliest[status], stored, key=lambda call: call.due_ms)
        del earliest[status][SHOWN_MAX:]
    shown = [described(call, functions) | {"status": status} for status, calls in earliest.items() for call in calls]
    lines = [f"{printable(admin.name)}: " + ", ".join(f"{count:,} {status}" for status, count in counts.items())]
    if shown:
        header = ("ID", "status", "due", "to", "arguments", "failures", "error")
        lines += format_table([header, *(_row(call, now_ms) for call in shown)])
    if omitted := counts["pending"] - len(shown):
        lines.append(f"... and {omitted:,} more. --export prints all tasks.")
    if groups := counter.groups(functions):
        lines += ["", *_group_lines(groups, counts["pending"])]
    if set_aside:
        lines.append(
            f"Of the failing tasks, {set_aside:,} set aside. Fix the cause, then use --retry or --drop with IDs or a function."
        )
    if shown and not await admin.locator.instances():
        lines.append("No instance is running, so no task runs.")
    document = {"name": admin.name, **counts, "set_aside": set_aside, "calls": shown, "omitted": omitted}
    return document | {"groups": [group._asdict() for group in groups]}, "\n".join(lines)


def _group_lines(groups: list[CallGroup], total: int) -> list[str]:
    rows = [(printable(group.function), f"{group.calls:,}", printable(group.error)) for group in groups]
    if others := total - sum(group.calls for group in groups):
        rows.append(("(others)", f"{others:,}", ""))
    return format_table([("function", "tasks", "error"), *rows])


def described(call: StoredCall, functions: FunctionRecord) -> dict[str, Any]:
    """Return a call without its secrets."""
    to, arguments, failures, error = shown_call(call.fields() or _DAMAGED, functions)
    return {
        "id": call.id,
        "due_ms": call.due_ms,
        "to": shortened(to),
        "failures": failures,
        "error": shortened(error),
        "arguments": arguments,
    }


def target_of(call: dict[str, Any]) -> str:
    """Return the function and the key of a described call, for a terminal."""
    return printable(shortened(call["to"], _TARGET_CHARACTERS_MAX))


def _row(call: dict[str, Any], now_ms: int) -> tuple[str, ...]:
    duration = format_duration(abs(call["due_ms"] - now_ms) / 1000)
    due = f"in {duration}" if call["due_ms"] > now_ms else f"{duration} ago"
    if call["status"] == "set aside":
        due = "never"
    arguments = printable(arguments_text(call["arguments"]))
    return (
        call["id"],
        call["status"],
        due,
        target_of(call),
        arguments,
        f"{call['failures']:,}",
        printable(call["error"]),
    )
