"""Decides whether a stop would leave a service without a serving machine, although another machine is about to serve it.

A replica votes long before its machine has imported the application and loaded its tables. Each voter therefore shows the
phase of its application in a header of `/readyz`. The first row that applies decides:

    this machine does not serve                           it may stop, so a broken release can be rolled back
    another voter serves the same service                 it may stop
    another voter starts that service, or an unknown one  it waits
    otherwise                                             it may stop, because there is nothing to wait for

A voter without the header neither serves nor starts. It runs no instances. Machines without a vote do not count, because
they stop without a reservation.
"""

import hashlib
from collections.abc import Mapping
from typing import Final, NamedTuple

from synod.formats.services import ApplicationPhase, ApplicationState

APPLICATION_HEADER: Final = "synod-application"


class Application(NamedTuple):
    """What a voter shows of its application.

    Attributes:
        phase: an `ApplicationPhase`; empty without an application.
        service: a digest of the chroot and the name, because `/readyz` needs no login; empty if the name is unknown.
    """

    phase: str = ""
    service: str = ""

    @classmethod
    def of(cls, state: ApplicationState | None) -> Application:
        """Return the public part of what the machine's supervisor reports."""
        if state is None:
            return cls()
        digest = hashlib.sha256(f"{state.chroot}/{state.service}".encode(errors="replace")).hexdigest()[:16]
        return cls(state.phase, digest if state.service else "")

    @classmethod
    def parse(cls, header: str) -> Application:
        """Read the value of the header. A later version may append words."""
        return cls(*header.split()[:2])

    @property
    def headers(self) -> dict[str, str]:
        """The header, if there is an application."""
        return {APPLICATION_HEADER: f"{self.phase} {self.service}".strip()} if self.phase else {}


def awaited_voters(own: Application, others: Mapping[int, Application]) -> list[int]:
    """Return the voters of which one must serve before this machine stops; empty if it may stop now."""
    if own.phase != ApplicationPhase.SERVING:
        return []
    phases = {id_: other.phase for id_, other in others.items() if _may_be_same_service(own, other)}
    if ApplicationPhase.SERVING in phases.values():
        return []
    return [id_ for id_, phase in phases.items() if phase == ApplicationPhase.STARTING]


def _may_be_same_service(own: Application, other: Application) -> bool:
    return own.service == other.service or not own.service or not other.service
