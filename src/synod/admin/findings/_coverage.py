"""Findings about what the checks of the tree could not see. Without them, hidden problems would look like health."""

from collections.abc import Iterator
from dataclasses import replace

from ._finding import Document, Finding
from ._observations import Observations


def coverage(seen: Observations) -> Iterator[Finding]:
    """Yield a missing chroot, the checks that the observer's credentials limit, and an incomplete search for chroots."""
    if seen.is_chroot_missing:
        yield Finding(
            "warning",
            "chroot-missing",
            seen.chroot,
            ["The chroot {0} does not exist", seen.chroot],
            [["No application has stored anything there."]],
            [["Check the chroot for a typo."]],
        )
    for check in seen.denied:
        yield Finding(
            "warning" if seen.observer is None else "note",  # the dashboard says it in its headline
            "access-denied",
            check,
            ["Your credentials may not read everything that the check {0} needs", check],
            [["Problems in the znodes that you may not read are not reported."]],
            [["Use an operator's credentials, or select your application's chroot."]],
        )
    if not seen.has_all_chroots:
        yield Finding(
            "note",
            "chroots-not-searched",
            "",
            ["Applications that use a path prefix (chroot) may be missing"],
            [["Services, jobs and settings in a chroot below them are neither listed nor checked."]],
            [["If you have such a chroot, add it to --cell, or add `?chroot=/PATH` to the dashboard's URL."]],
        )


def located(finding: Finding, row: Document) -> Finding:
    """Return a finding about a job or a service, with the chroot of its row if it has one."""
    if not (chroot := row.get("chroot")):
        return finding
    return replace(
        finding,
        subject=f"{chroot}/{finding.subject}",
        details=[["It is in the chroot {0}.", chroot], *finding.details],
        advice=[*finding.advice, ["In commands, add the chroot {0} to the cell's address.", chroot]],
    )
