"""Simulates the extra handshakes in which a peer checks whether a replica's disk was rolled back.

A server sends a `Hello` on a separate connection when it asks a peer to check its disk, and when two peers connect to each other
simultaneously. The `Hello` and its response can be delayed, so the main connection may overtake either with newer information.
Plans and events call such a handshake a `look`.
"""

from typing import Final

from synod.base import MILLISECOND, Micros, RemoteProtocolError
from synod.core.replica import RolledBackDisk

lazy from ._machine import Machine
lazy from ._world import World

LATE_WITHIN: Final = 600 * MILLISECOND
"""Maximum delay of a late hello, and of its answer."""

FIRST_SHARE: Final = 0.3
"""The share of calls in which the hellos arrive in time, and the main connection is made later."""


class DiskChecks:
    """The handshakes of one run that do not use a main connection."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.stream("looks")

    def exchange(self, one: Machine, two: Machine) -> bool:
        """Have two running replicas say hello to each other. True if their main connection must wait for its next call."""
        world = self._world
        if not world.plan.looks or world.healed:
            return False
        comes_first = self._rng.random() < FIRST_SHARE
        for host, guest in ((one, two), (two, one)):
            assert guest.replica is not None
            there, back = self._delay(comes_first), self._delay(comes_first)
            world.after(there, "look", host.id, guest.id, guest.life, guest.replica.hello(host.id), back)
        return comes_first

    def _delay(self, is_prompt: bool) -> Micros:
        return self._world.plan.delay if is_prompt else self._rng.randrange(LATE_WITHIN)

    def on_hello(self, host: int, guest: int, life: int, hello: bytes, back: Micros) -> None:
        """A hello arrives, perhaps after its sender's process has ended. The answer takes the time `back`."""
        world = self._world
        checker = world.machines[host]
        if checker.replica is None or not checker.running:
            return
        world.count("look")
        try:
            checker.replica.check_hello(hello)
        except RolledBackDisk as refusal:
            world.after(back, "look_refused", host, guest, life, str(refusal))
        except RemoteProtocolError:
            pass  # the call of the main connection is refused for the same reason
        else:
            world.after(back, "look_answered", host, guest, life, checker.replica.hello(guest))
        checker.drain()

    def on_accepted(self, host: int, guest: int, life: int, hello: bytes) -> None:
        """The hello of a peer that has accepted this disk arrives."""
        machine = self._world.machines[guest]
        if machine.life != life or machine.replica is None or not machine.running:
            return
        try:
            machine.replica.check_hello(hello, False)
        except RemoteProtocolError:
            return
        machine.replica.disk_accepted(host, machine.now())
        machine.drain()

    def on_refused(self, host: int, guest: int, life: int, reason: str) -> None:
        """A refusal arrives. It must count only for a disk that has lost something."""
        machine = self._world.machines[guest]
        if machine.life != life or machine.replica is None or not machine.running:
            return
        if not machine.replica.disk_rolled_back(host, reason, machine.now()):
            self._world.count("refusal of a late hello")
        elif machine.forgetful:
            machine.refused = True
        else:
            self._world.violated(
                f"replica {guest} has lost nothing, and believes a refusal of replica {host}: {reason}"
            )
        machine.drain()
