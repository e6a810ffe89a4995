"""The errors of a load or save that has changed nothing.

Each keeps its cause apart from that outcome, because an earlier part of the same request may have been applied.
"""

from typing import Final

from synod.base import NotApplied, UserError

UNCHANGED: Final = "Nothing was changed."

_CAUSE: Final = "_synod_cause"


class Conflict(NotApplied):
    """A commit of several keys was rejected because of another write or an expiry. Its handler may run again."""


class TooLarge(UserError):
    """A record or a commit exceeds its limit. The response names that limit, also in a read request."""


def unsaved[Error: Exception](
    kind: type[Error],
    cause: str,
    advice: str = "",
    *,
    retry: bool = False,
    source: Exception | None = None,
    outcome: str = "Nothing was saved.",
) -> Error:
    """Return an error that says that nothing was saved.

    Args:
        kind: its class.
        cause: what failed, without a final period.
        advice: what to do, in full sentences.
        retry: whether to advise a retry of the request.
        source: an error of the cell's client. Its text may state an outcome, so `cause_of` gives only its class.
        outcome: `UNCHANGED` for an error that a read or a command can raise too.
    """
    ending = ("Retry the request." if retry else "", "" if source is None else f"({source})")
    error = kind(" ".join(filter(None, (f"{cause}. {outcome}", advice, *ending))))
    origin = "" if source is None else f" ({type(source).__name__})"
    setattr(error, _CAUSE, (f"{cause}{origin}.", advice))
    return error


def conflict_of(key: str) -> Conflict:
    """Return the error for a transaction that has lost one of its keys. `key` is that of its request."""
    cause = f"a key in the transaction of {key} expired or was taken over while this request ran"
    return unsaved(Conflict, cause, retry=True)


def cause_of(error: BaseException, *, with_advice: bool = True) -> str:
    """Return the cause and the advice of an error from `unsaved`, or the whole text of any other error."""
    cause, advice = getattr(error, _CAUSE, (str(error), ""))
    return f"{cause} {advice}" if advice and with_advice else cause
