"""The audit as a separate process: `python -m synod.tools.demo.audit HISTORY --cell HOSTS [--status URL,URL,...]`.

It reads the load client's history and the items in the cell, and asks each replica for its digest. It shares no memory with the
processes that it checks. The exit code is 0 if every promise holds, and 1 if not.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import time
from pathlib import Path
from typing import Any, Final

from synod.admin import ReplicaStatus
from synod.base import NodeExists, SynodError
from synod.client import connect
from synod.framework.state.cell import CellStore

from ._app import SERVICE
from ._audit import (
    Check,
    answers,
    check_exactly_once,
    check_items,
    check_order,
    check_restarts,
    check_tokens,
    ledger_of,
    read_history,
    report,
)
from ._ledger import Item
from ._processes import status_of

STATUS_S: Final = 5.0
DIGESTS_S: Final = 30.0  # a killed replica may still be catching up
NUDGES_MAX: Final = 4_096  # a digest is due at every 1,024th slot; several writes may share a slot
NUDGE_PATH: Final = "/demo-audit"


async def read_items(hosts: str) -> dict[str, Item]:
    """Read the items from the cell, without the help of an instance. After a short run, the cell may be electing a leader."""
    until = time.monotonic() + DIGESTS_S
    while True:
        try:
            async with connect(hosts) as cell:
                states = [state async for page in CellStore(cell, SERVICE).pages() for _, state in page]
            return {sku: item for state in states for sku, item in json.loads(state).items()}
        except SynodError:
            if time.monotonic() > until:
                raise
            await asyncio.sleep(0.05)


def check_digests(hosts: str, urls: list[str]) -> Check:
    """Check that all replicas have the same digest at the same slot, one after the end of the run."""
    check = Check("the replicas' digests equal at one slot")
    try:
        beyond = max(status["applied_slot"] for status in _statuses(urls))
        asyncio.run(_nudge(hosts, urls, beyond))
        statuses = _equal_slots(urls, beyond)
    except (OSError, ValueError, SynodError) as failure:
        check.expect(holds=False, problem=f"the replicas could not be compared: {failure}")
        return check
    slots = {status["id"]: status["digest_slot"] for status in statuses}
    check.expect(
        len(set(slots.values())) == 1, f"the replicas have no digest of one slot after {DIGESTS_S:g} s: {slots}"
    )
    digests = {status["id"]: status["digest"] for status in statuses}
    check.expect(len(set(digests.values())) == 1, f"the digests differ: {digests}")
    return check


async def _nudge(hosts: str, urls: list[str], beyond: int) -> None:
    """Write until the replicas have computed a digest after the slot `beyond`."""
    async with connect(hosts) as cell:
        with contextlib.suppress(NodeExists):
            await cell.create(NUDGE_PATH)
        for number in range(NUDGES_MAX):
            if number % 64 == 0 and max(status["digest_slot"] for status in _statuses(urls)) > beyond:
                return
            await cell.set(NUDGE_PATH, b"")


def _statuses(urls: list[str]) -> list[ReplicaStatus]:
    """Ask each replica. After a short run, the one that was killed may not listen yet."""
    until = time.monotonic() + DIGESTS_S
    while True:
        try:
            return [status_of(url, STATUS_S) for url in urls]
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.05)


def _equal_slots(urls: list[str], beyond: int) -> list[ReplicaStatus]:
    until = time.monotonic() + DIGESTS_S
    while True:
        statuses = _statuses(urls)
        slots = {status["digest_slot"] for status in statuses}
        if (len(slots) == 1 and min(slots) > beyond) or time.monotonic() > until:
            return statuses
        time.sleep(0.05)


def audit(history: Path, *, cell: str, status: tuple[str, ...] = (), with_answers: bool = False) -> dict[str, Any]:
    """Do the whole audit; return a JSON document."""
    with history.open(encoding="utf-8") as lines:
        run = read_history(lines)
    rows, items = ledger_of(run), asyncio.run(read_items(cell))
    checks = [check_exactly_once(rows, items), check_order(run, rows), check_tokens(rows), check_items(rows, items)]
    checks.append(check_restarts(run))
    if status:
        checks.append(check_digests(cell, list(status)))
    return report(run, checks) | ({"answers": answers(run)} if with_answers else {})


def text_of(document: dict[str, Any]) -> str:
    """Format the report as text."""
    requests = document["requests"]
    lines = [json.dumps(answer) for answer in document.get("answers", ())]
    lines.append(
        f"{requests['answered']} responses in {document['seconds']:.1f} s ({requests['per_second']} per second): "
        f"{requests['reads']} reads, {requests['writes']} writes; {requests['sent']} attempts, "
        f"{requests['outcome_unknown']} with unknown outcome, {requests['never_answered']} without a response"
    )
    for kind, latency in document["latency_ms"].items():
        if latency:
            lines.append(f"  {kind}s: " + ", ".join(f"{name} {value:g} ms" for name, value in latency.items()))
    total = max(1, requests["answered"])
    for name, counts in document["instances"].items():
        share = sum(counts.values()) / total
        lines.append(
            f"  instance {name}: {counts.get('read', 0)} reads, {counts.get('write', 0)} writes ({share:.1%} of all)"
        )
    lines.extend(
        f"  at {restart['at_s']:.1f} s restarted {restart['what']} in {restart['seconds']:.1f} s: longest gap "
        f"{restart['longest_gap_ms']:g} ms (reads {restart['longest_gap_reads_ms']:g}, writes "
        f"{restart['longest_gap_writes_ms']:g})"
        for restart in document["restarts"]
    )
    lines.extend(
        f"  at {kill['at_s']:.1f} s killed {kill['what']}: longest gap {kill['longest_gap_ms']:g} ms (reads "
        f"{kill['longest_gap_reads_ms']:g}, writes {kill['longest_gap_writes_ms']:g}), slowest response "
        f"{kill['slowest_answer_ms']:g} ms"
        for kill in document["kills"]
    )
    for check in document["checks"]:
        verdict = "ok    " if check["holds"] else "FAILED"
        lines.append(f"{verdict} {check['promise']} ({check['examined']} checks)")
        lines.extend(f"         {problem}" for problem in check["first_problems"])
        if check["problems"] > len(check["first_problems"]):
            lines.append(f"         ... {check['problems']} in all")
    lines.append("The audit passed." if document["holds"] else "THE AUDIT FAILED.")
    return "\n".join(lines)


def main(arguments: list[str] | None = None) -> int:
    """Run the audit as a command."""
    parser = argparse.ArgumentParser(prog="python -m synod.tools.demo.audit", description=__doc__)
    parser.add_argument("history", type=Path, help="the JSON lines of the load client")
    parser.add_argument("--cell", required=True, help="host:port,... of the cell")
    parser.add_argument("--status", default="", help="http://host:port,... of the replicas")
    parser.add_argument("--answers", action="store_true", help="also show the response to each request")
    parser.add_argument("--json", action="store_true", help="print JSON instead of text")
    options = parser.parse_args(arguments)
    status = tuple(url for url in options.status.split(",") if url)
    document = audit(options.history, cell=options.cell, status=status, with_answers=options.answers)
    print(json.dumps(document) if options.json else text_of(document))  # noqa: T201 - a command
    return 0 if document["holds"] else 1


if __name__ == "__main__":
    sys.exit(main())
