"""Lists the machines on which `synod run` serves no requests, the background loops that keep failing, and wrong clocks."""

from collections.abc import Callable, Iterable

from synod.formats import FailingLoop, WrongClock
from synod.formats.services import REFUSALS_PATH, Refusal

from ._authorized_view import AuthorizedView, Document, text


def refusals(view: AuthorizedView, chroots: Iterable[bytes]) -> list[Document]:
    """Return the reports of supervisors."""
    return _reports(view, chroots, Refusal.decode)


def failing_loops(view: AuthorizedView, chroots: Iterable[bytes]) -> list[Document]:
    """Return the reports of loops."""
    return _reports(view, chroots, FailingLoop.decode)


def wrong_clocks(view: AuthorizedView, chroots: Iterable[bytes]) -> list[Document]:
    """Return the reports of processes with timers or jobs about their clocks."""
    return _reports(view, chroots, WrongClock.decode)


def _reports(
    view: AuthorizedView, chroots: Iterable[bytes], decode: Callable[[bytes], Refusal | FailingLoop | WrongClock]
) -> list[Document]:
    """Return the reports in the view's chroot and in `chroots`. A row's `chroot` is relative to that of the view."""
    return [
        report._asdict() | {"chroot": text(chroot.removeprefix(view.chroot))}
        for chroot in sorted({view.chroot, *chroots})
        if chroot == view.chroot or view.may_find(chroot) or view.is_above_rights(chroot)
        for _, report in view.limited_to(text(chroot)).inside().records(REFUSALS_PATH.encode(), decode)
    ]
