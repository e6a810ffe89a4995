"""The errors of a load or save that has changed nothing.

Each keeps its cause apart from that outcome, because an earlier part of the same request may have been applied.
"""

from __future__ import annotations

from typing import Final, TypeVar

from synod.base import NotApplied

_Error = TypeVar("_Error", bound=Exception)

_CAUSE: Final = "_synod_cause"


class Conflict(NotApplied):
    """A commit of several keys was rejected because of another write or an expiry. Its handler may run again."""


def unsaved(
    kind: type[_Error], cause: str, advice: str = "", *, retry: bool = False, source: Exception | None = None
) -> _Error:
    """Return an error that says that nothing was saved.

    Args:
        kind: its class.
        cause: what failed, without a final period.
        advice: what to do, in full sentences.
        retry: whether to advise a retry of the request.
        source: an error of the cell's client. Its text may state an outcome, so `cause_of` gives only its class.
    """
    ending = ("Retry the request." if retry else "", "" if source is None else f"({source})")
    error = kind(" ".join(filter(None, (f"{cause}. Nothing was saved.", advice, *ending))))
    origin = "" if source is None else f" ({type(source).__name__})"
    setattr(error, _CAUSE, (f"{cause}{origin}.", advice))
    return error


def cause_of(error: BaseException, *, with_advice: bool = True) -> str:
    """Return the cause and the advice of an error from `unsaved`, or the whole text of any other error."""
    cause, advice = getattr(error, _CAUSE, (str(error), ""))
    return f"{cause} {advice}" if advice and with_advice else cause
