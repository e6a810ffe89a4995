"""Decide what a run of a test with a mutant proves.

A test that fails because the mutant uses an outdated name would fail whatever it checked, and so would a test that never ends.
Such a mutant is broken. A test's own bounded wait for a condition is a check like any other.
"""

import re
from dataclasses import dataclass
from enum import StrEnum

_ACCIDENTS = {
    "NameError": r"\b(NameError|UnboundLocalError)(: |\()\S",
    "ImportError": r"\b(ImportError|ModuleNotFoundError)(: |\()\S",
    "AttributeError": r"\bAttributeError(: |\()\S",
    "TypeError": r"\bTypeError: \S+\(\) (missing|takes|got) ",  # a call with an outdated signature
    "SyntaxError": r"\b(SyntaxError|IndentationError): \S",
    "Timeout": r"\bFailed: Timeout \(?>|\+ Timeout \+",  # from pytest-timeout
}
"""How each exception that a mutant must declare appears in tracebacks, logs and the simulator's report."""


class Verdict(StrEnum):
    """The result for one mutant."""

    KILLED = "killed"
    SURVIVED = "survived"
    BROKEN = "broken"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Run:
    """A run of pytest or of the simulator. It has no exit code if it was stopped at its time limit."""

    code: int | None
    output: str
    seconds: float

    @property
    def summary(self) -> str:
        return "timeout" if self.code is None else self.output.strip().rpartition("\n")[2].strip("= ")


def judge(run: Run, *, raises: str | None) -> tuple[Verdict, str]:
    """Return the verdict and its reason, for a test that passes without the mutant."""
    for name, pattern in _ACCIDENTS.items():
        if name != raises and (found := re.search(f"({pattern}).*", run.output)):
            return Verdict.BROKEN, found[0][:200]
    if run.code == 1 or (run.code is None and raises == "Timeout"):
        return Verdict.KILLED, ""
    if run.code != 0:  # a timeout, a crash, or an error before any test ran
        return Verdict.BROKEN, run.summary if run.code is None else f"exit code {run.code}: {run.summary}"
    return Verdict.SKIPPED if re.match(r"\d+ skipped", run.summary) else Verdict.SURVIVED, run.summary
