"""`synod state NAME --retry` and `--drop`, for IDs and for all calls of functions.

The calls are chosen first, and nothing changes unless every ID and function has a pending call. Only those calls are changed,
so a call that is sent while the operator reads the question is left alone. Each call is changed by its own transaction.
"""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from synod.base import NoNode, SynodError, UserError, counted, printable
from synod.client._internal import agreed_time
from synod.formats.state import StoredCall
from synod.framework.state import UNCHANGED
from synod.framework.state.admin import StateAdmin, all_calls, drop_call, find_calls, retry_call
from synod.framework.state.commit import read_functions
from synod.tools.cli._output import print_error

from ._calls import described, target_of
from ._records import Operator

UNCONFIRMED_MAX: Final = 10
"""So many IDs are dropped without a question."""


class Selection(NamedTuple):
    """The calls that a command names.

    Attributes:
        names: the name of each call, by its ID.
        by_function: how many calls each named function has.
        failed: how many of those have failed.
        timers: how many of the others are not due yet.
    """

    names: dict[str, str]
    by_function: Counter[str]
    failed: int
    timers: int


def change_calls(
    operator: Operator, words: Sequence[str], *, drops: bool, only_failed: bool, yes: bool
) -> tuple[dict[str, Any], str]:
    """Retry or drop the calls that these IDs and names of functions stand for."""
    if only_failed and any(map(StoredCall.is_id, words)):
        raise UserError(f"--failed chooses among the tasks of a function, and cannot be combined with IDs. {UNCHANGED}")
    chosen = operator.with_admin(partial(_select, [*dict.fromkeys(words)], only_failed=only_failed))
    if not yes and (question := _question(chosen, drops=drops)) and not operator.ask(question):
        raise UserError(f"{question} To confirm, add --yes. {UNCHANGED}")
    document, text = operator.with_admin(partial(_change, chosen.names, drops=drops))
    return document, text


async def _select(words: Sequence[str], admin: StateAdmin, *, only_failed: bool) -> Selection:
    ids = [word for word in words if StoredCall.is_id(word)]
    functions = [word for word in words if not StoredCall.is_id(word)]
    by_function, failed, timers, now_ms = Counter[str](), 0, 0, agreed_time.wall_ms()
    pending = set[str]()
    async with admin.changing_calls() as table:
        found = {call.id: call.name for call in await find_calls(table, set(ids))}
        if functions:
            async for call in all_calls(table):
                if (fields := call.fields()) is None or fields.function not in functions:
                    continue
                pending.add(fields.function)
                if fields.failures or not only_failed:
                    found[call.id] = call.name
                    by_function[fields.function] += 1
                    failed += fields.failures > 0
                    timers += not fields.failures and call.due_ms > now_ms
    if idle := [function for function in functions if function not in by_function]:
        record, _ = await read_functions(admin.locator.cell, admin.name)
        if unknown := [function for function in idle if function not in {*record.signatures, *pending}]:
            raise UserError(
                f"{_listed(unknown)}: expected the name of a function, or an ID of 32 hex digits, as --calls shows "
                f"them. {UNCHANGED}"
            )
        task = "failed task" if only_failed else "task"
        raise NoNode(f"no {task} of {_listed(idle)} is pending. {UNCHANGED} To list the tasks, use --calls.")
    if missing := [call_id for call_id in ids if call_id not in found]:
        raise NoNode(f"{_not_pending(missing)} {UNCHANGED} To list the tasks, use --calls.")
    return Selection({call_id: found[call_id] for call_id in ids} | found, by_function, failed, timers)


def _question(chosen: Selection, *, drops: bool) -> str:
    """Return what the operator has to confirm; empty if nothing. A function stands for calls that nobody may have seen."""
    tasks = counted(len(chosen.names), "task")
    if chosen.by_function:
        tasks += f" ({', '.join(f'{count:,} of {printable(name)}' for name, count in chosen.by_function.items())})"
    hint = ""
    if 0 < chosen.failed < chosen.by_function.total():
        hint = f"To choose only the {counted(chosen.failed, 'failed task')}, add --failed. "
    if drops and (chosen.by_function or len(chosen.names) > UNCONFIRMED_MAX):
        return f"{hint}Drop {tasks}, which cannot be undone?"
    if not drops and chosen.timers:
        return f"{hint}Run {tasks} now, including {counted(chosen.timers, 'timer')} for a later time?"
    return ""


async def _change(names: dict[str, str], admin: StateAdmin, *, drops: bool) -> tuple[dict[str, Any], str]:
    verb, change = ("dropped", drop_call) if drops else ("retried", retry_call)
    changed, missing = list[str](), list[str]()
    async with admin.changing_calls() as table:
        functions, _ = await read_functions(admin.locator.cell, admin.name)
        for call_id, name in names.items():
            try:
                last = await change(table, call_id, name)
            except NoNode:
                missing.append(call_id)
            except SynodError:
                if changed:
                    print_error(f"{verb} {len(changed):,} of {len(names):,} tasks. This error is about the next task:")
                raise
            else:
                changed.append(call_id)
    if not changed:
        raise NoNode(f"{_not_pending(missing)} {UNCHANGED}")
    if missing:
        print_error(f"{_not_pending(missing)} The others were {verb}.")
    call = described(last, functions)
    document = {verb: call["id"], "to": call["to"], "ids": changed, "missing": missing}
    tasks = f"the task {target_of(call)}" if len(changed) == 1 else counted(len(changed), "task")
    if drops:
        return document, f"dropped {tasks}"
    when = "at the next scan, within 10 s" if await admin.locator.instances() else "when an instance starts"
    is_ = "is" if len(changed) == 1 else "are"
    return document, f"{tasks} {is_} due now, and {is_} found {when}"


def _not_pending(ids: Sequence[str]) -> str:
    if len(ids) == 1:
        return f"no task with the ID {ids[0]} is pending: it may have been applied or dropped."
    return f"{len(ids):,} tasks are not pending, and may have been applied or dropped: {_listed(ids)}."


def _listed(words: Sequence[str]) -> str:
    return printable(", ".join(words[:UNCONFIRMED_MAX])) + (", ..." if len(words) > UNCONFIRMED_MAX else "")
