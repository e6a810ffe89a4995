"""Prints the statistics of a history and the verdict, as text or JSON.

The report's `longest gap` is the longest time in which no client got a response. Overlapping faults can cost a cell its
majority, so the report adds how long a majority of the voters was running and connected during that gap. In JSON,
`longest_gap_majority_ms` lists each such period. Investigate a long period. On an overloaded machine, a gap can last
minutes without any such period, because replicas are killed faster than they start.
"""

import json
import sys
from collections import Counter
from typing import Any

from ._checker import Verdict
from ._history import Record, Recorded
from ._majority import majority_periods_us


def figures(records: list[Record]) -> dict[str, Any]:
    """Count what a history contains."""
    calls: dict[int, Record] = {}
    outcomes: Counter[str] = Counter()
    operations: Counter[str] = Counter()
    gap, gap_at, last = 0, 0, None
    calm = False
    for record in records:
        calm = calm or record.get("event") == "calm"
        if "call" in record:
            calls[record["id"]] = record
            operations[record["call"]] += 1
            last = record["at"] if last is None else last
        elif "id" in record and "event" not in record:
            for outcome in ("ok", "refused", "unknown"):
                outcomes[outcome] += outcome in record
            if "ok" in record and last is not None and not calm:
                if record["at"] - last > gap:
                    gap, gap_at = record["at"] - last, last
                last = record["at"]
    fired = Counter(record["fault"] for record in records if record.get("event") == "fault")
    # The steps of a rolling restart are one fault.
    fired["restart"] -= sum(
        record.get("event") == "fault" and record["fault"] == "restart" and record["nth"] > 1 for record in records
    )
    about = records[0]
    elections: Record = next((record for record in records if record.get("event") == "elections"), {})
    majority = majority_periods_us(records, start_us=gap_at, end_us=gap_at + gap)
    return {
        "seed": about["seed"],
        "seconds": about["seconds"],
        "replicas": about["replicas"],
        "network": about["network"],
        "tls": about.get("tls", False),
        "renewals": sum(record.get("event") == "renewed" for record in records),
        "faults": {fault: fired[fault] for fault in about["faults"]},
        "not_here": about["missing"],
        "elections": elections.get("led"),
        "election_reasons": elections.get("reasons", {}),
        "operations": dict(operations),
        "answered": outcomes["ok"],
        "refused": outcomes["refused"],
        "unknown": outcomes["unknown"],
        "unanswered": len(calls) - sum(outcomes.values()),
        "longest_gap_ms": round(gap / 1000),
        "longest_gap_at_s": round(gap_at / 1e6, 3),
        "longest_gap_majority_ms": None if majority is None else [round(period / 1000) for period in majority],
    }


def report(recorded: Recorded, verdict: Verdict, *, as_json: bool, path: str | None) -> None:
    """Print the report.

    Args:
        recorded: the history.
        verdict: the result of the check.
        as_json: print one line of JSON.
        path: of the history's file, if it is kept.
    """
    found = figures(recorded.records)
    if as_json:
        document = {
            **found,
            "holds": verdict.holds,
            "examined": verdict.examined,
            "findings": [{"promise": f.promise, "what": f.what} for f in verdict.findings],
            "ended": recorded.ended,
            "history": path,
        }
        sys.stdout.write(json.dumps(document) + "\n")
        return
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
    lines = [f"note        {note}" for note in recorded.notes]
    lines += _lines(found)
    broken = {finding.promise for finding in verdict.findings}
    for promise, examined in verdict.examined.items():
        lines.append(f"{'BROKEN' if promise in broken else 'holds '}      {promise} ({examined} checks)")
        lines += [f"            {finding.what}" for finding in verdict.findings if finding.promise == promise]
    lines.append(f"seed {found['seed']}: " + ("every guarantee holds" if verdict.holds else "GUARANTEES WERE VIOLATED"))
    if path is not None:
        lines.append(f"the history is in {path}; check it again with: synod torment --check {path}")
    sys.stdout.write("\n".join(lines) + "\n")


def _lines(found: dict[str, Any]) -> list[str]:
    lines = []
    if found["faults"]:
        lines.append("faults      " + ", ".join(f"{fault} {count}" for fault, count in found["faults"].items()))
        never = [fault for fault, count in found["faults"].items() if not count]
        if never:
            lines.append(f"never fired {', '.join(never)}")
    lines += [f"NOT HERE    {fault}: {why}" for fault, why in found["not_here"].items()]
    if found["elections"] is not None:
        reasons = ", ".join(f"{reason} {count}" for reason, count in found["election_reasons"].items())
        lines.append(f"elections   {found['elections']} won; triggered by: {reasons}")
    if found["tls"]:
        lines.append(f"renewals    all certificates {found['renewals']} times, each time a step towards another CA")
    lines.append("operations  " + ", ".join(f"{op} {count}" for op, count in found["operations"].items()))
    lines.append(
        f"outcomes    succeeded {found['answered']}, rejected {found['refused']}, unknown {found['unknown']}, no "
        f"response {found['unanswered']}"
    )
    lines.append(
        f"longest gap {found['longest_gap_ms']} ms without any response, from {found['longest_gap_at_s']:.3f} s"
    )
    if (majority := found["longest_gap_majority_ms"]) is not None:
        lines.append(
            f"            the faults left a majority for {sum(majority)} ms of that gap, and for at most "
            f"{max(majority, default=0)} ms at a time"
        )
    return lines
