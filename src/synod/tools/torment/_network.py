"""The interface for network faults between replicas, and between replicas and clients.

There are two implementations. `_fault_proxy` is a TCP proxy that needs no privileges. `_namespaces` uses network
namespaces, where packets are really lost and TCP sends them again; it needs root.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

type Link = tuple[int, int]
"""Sender and receiver; one direction of a connection."""

CLIENTS: Final = 0
"""Stands for all clients, as an end of a link."""


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses of a replica, each `host:port`.

    Args:
        client: where it listens for clients.
        peer: where it listens for other replicas.
        http: where it listens for HTTP; faults never affect this address.
        client_front: where clients reach it.
        peer_front: where other replicas reach it.
    """

    client: str
    peer: str
    http: str
    client_front: str
    peer_front: str


class Network(Protocol):
    """A network with faults. Every method may be called from the main thread while the cell runs."""

    missing: Mapping[str, str]
    """Faults that this kind of network cannot inject, with the reason."""

    def lay(self, ids: Sequence[int]) -> dict[int, Addresses]:
        """Assign addresses to the replicas; called once, before `start`."""
        ...

    def names(self, i: int) -> Mapping[str, str]:
        """Return addresses of names that only this replica's process resolves."""
        ...

    def enter(self, i: int) -> Callable[[], None] | None:
        """Return a function that the replica's process calls before it executes the replica."""
        ...

    def start(self) -> None:
        """Begin to forward data."""
        ...

    def stop(self) -> None:
        """End, and remove everything that was created."""
        ...

    def cut(self, links: Iterable[Link], *, drop: bool) -> None:
        """Block these links; with `drop`, also reset their connections, if the network can do that."""
        ...

    def mend(self, links: Iterable[Link], *, drop: bool) -> None:
        """Undo one `cut` of these links."""
        ...

    def delay(self, links: Iterable[Link], seconds: float, jitter: float) -> None:
        """Delay everything on these links; 0 ends the delay."""
        ...

    def lose(self, links: Iterable[Link], share: float) -> None:
        """Lose a share of the data on these links, which TCP then sends again; less than 1, and 0 ends the loss."""
        ...

    def heal(self) -> None:
        """End all cuts, delays and losses."""
        ...

    def evidence(self) -> int:
        """Return how much was delayed or lost in total; the unit depends on the network."""
        ...
