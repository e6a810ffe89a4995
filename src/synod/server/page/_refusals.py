"""Lists the machines on which `synod run` serves no requests, from the reports of their supervisors."""

from __future__ import annotations

from collections.abc import Iterable

from synod.formats.services import REFUSALS_PATH, Refusal

from ._authorized_view import AuthorizedView, Document, text


def refusals(view: AuthorizedView, chroots: Iterable[bytes]) -> list[Document]:
    """Return the reports in the view's chroot and in `chroots`. A row's `chroot` is relative to that of the view."""
    return [
        refusal._asdict() | {"chroot": text(chroot.removeprefix(view.chroot))}
        for chroot in sorted({view.chroot, *chroots})
        if chroot == view.chroot or view.may_find(chroot) or view.is_above_rights(chroot)
        for _, refusal in view.limited_to(text(chroot)).inside().records(REFUSALS_PATH.encode(), Refusal.decode)
    ]
