"""ZooKeeper's `reconfig` request, with which clients change the members. Each request is one step of `synod member`.

The replica that holds the connection computes the new members and asks the leader to propose them. It responds once the
change is applied locally and a quorum of the new voters knows it. Read `wanted`, then `Reconfigs.step`.

A follower is not told when the leader rejects a change, so that request ends with `OPERATIONTIMEOUT`.
"""

import re
from collections.abc import Callable
from typing import Final

from synod.base import (
    MILLISECOND,
    SECOND,
    Change,
    ConfigError,
    Configuration,
    Micros,
    RemoteProtocolError,
    ReplicaId,
    is_host,
    is_loopback,
)
from synod.core.tree import Tree
from synod.wire import (
    ERR_BAD_ARGUMENTS,
    ERR_BAD_VERSION,
    ERR_MARSHALLING,
    ERR_NEW_CONFIG_NO_QUORUM,
    ERR_NO_AUTH,
    ERR_OPERATION_TIMEOUT,
    PERM_WRITE,
    VERSION_ANY,
    Reconfig,
    decode_request,
)

from ._connection import Connection
from ._frontend import CONFIG, Frontend

_CONFIG: Final = CONFIG.encode()
_HOST: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,238}[A-Za-z0-9_.])?|\[[0-9A-Fa-f:.]{2,45}\]")

RECONFIG_TIMEOUT: Final = 5 * SECOND
"""Longest time until a request is answered: longer than an election takes."""

ASKS_EVERY: Final = 500 * MILLISECOND
"""The leader is asked again after this time: the last one may be gone, or a replica had not caught up."""

type Propose = Callable[[Change], str | bool]
"""Has the leader propose a change. Returns whether a leader may have taken it, or why this one never will."""


def wanted(request: Reconfig, known: Configuration, disk_of: Callable[[ReplicaId], int | None]) -> Configuration:
    """The members after a request.

    Raises:
        ConfigError: it is no single step, or an impossible one; the text names the command to use instead.
    """
    joining, leaving = _listed(request.joining), _listed(request.leaving)
    if request.new_members or len(joining) + len(leaving) != 1:
        raise ConfigError("only one member can change at a time. Use `synod member` for each change")
    if leaving:
        return known.removed(_id(leaving[0]))
    name, _, server = joining[0].partition("=")
    id_ = _id(name.rpartition(".")[2])
    address, _, last = server.partition(";")[0].rpartition(":")
    role = "participant" if last.isdecimal() else last  # it may be left out
    if not last.isdecimal():
        address = address.rpartition(":")[0]
    member = known.member(id_)
    if member is None and role == "observer":
        _demand_address(address, known)
        return known.added(id_, address, "observer")
    if member is None:
        raise ConfigError(
            f"a new voter has to catch up first. Use `synod member add {id_} {address}` and `synod member promote "
            f"{id_}`"
        )
    if role == "participant" and member.role == "learner":
        return known.promoted(id_, disk_of(id_) or 0)
    raise ConfigError(
        f"replica {id_} is already a member. To change its address, use `synod member move {id_} {address}`"
    )


def _demand_address(address: str, known: Configuration) -> None:
    """Refuse what cannot be an address: every replica would call it, and the config of each later one would list it."""
    host, _, port = address.rpartition(":")
    has_host = _HOST.fullmatch(host) is not None and is_host(host.strip("[]"))
    if not has_host or re.fullmatch(r"[0-9]{1,5}", port) is None or not 0 < int(port) < 65_536:
        raise ConfigError(f"{address!r} is not HOST:PORT")
    if host.strip("[]") in ("0.0.0.0", "::"):  # noqa: S104 -- refused, not bound
        raise ConfigError(f"other replicas cannot connect to {address}. Use the machine's host name or IP address")
    others = [member.address.rpartition(":")[0].strip("[]") for member in known.members]
    if all(is_loopback(other) for other in others) and not is_loopback(host.strip("[]")):
        raise ConfigError(f"{address} is another machine, and all members are on this one: use `synod member add`")


def _listed(text: str | None) -> list[str]:
    return [part.strip() for part in (text or "").split(",") if part.strip()]


def _id(text: str) -> int:
    if re.fullmatch(r"[0-9]{1,19}", text) is None:
        raise ConfigError(f"{text!r} is not a replica id")
    return int(text)


class _Asked:
    """A `reconfig` request whose change is in progress."""

    __slots__ = ("before", "c", "change", "frame", "may_be_proposed", "next_at", "until")

    def __init__(self, c: Connection, frame: bytes, before: bytes, change: Change, now: Micros) -> None:
        self.c = c
        self.frame = frame
        self.before = before
        self.change = change
        self.may_be_proposed = False
        self.next_at = now
        self.until = now + RECONFIG_TIMEOUT


class Reconfigs:
    """Drives the `reconfig` requests of this replica's clients to completion.

    Args:
        disk_of: returns the disk number of a connected peer or of this replica.
        is_made: returns whether a change was applied here and took effect.
        is_known: returns whether a quorum of the voters knows such a change.
        note: logs a message for the operator.
    """

    def __init__(
        self,
        frontend: Frontend,
        disk_of: Callable[[ReplicaId], int | None],
        *,
        is_made: Callable[[Change], bool],
        is_known: Callable[[Change], bool],
        note: Callable[[str], None],
    ) -> None:
        self._frontend = frontend
        self._disk_of = disk_of
        self._is_made = is_made
        self._is_known = is_known
        self._note = note
        self.under_way: list[_Asked] = []

    @property
    def changes(self) -> list[Change]:
        """The changes for whose outcome clients wait."""
        return [asked.change for asked in self.under_way]

    def step(self, tree: Tree, now: Micros, leader: ReplicaId | None, propose: Propose) -> None:
        """Begin what has come, ask the leader, and answer what is decided."""
        frontend = self._frontend
        if tree.watches.audience is not None:
            return  # clients are being told of changes that an answer would show
        for c, frame in frontend.take_reconfigs():
            if frontend.is_next(c, frame):
                self._begin(c, frame, tree, now, leader)
            elif frontend.waits(c, frame):
                frontend.requeue_reconfig(c, frame)  # the requests before it are answered first
        under_way, self.under_way = self.under_way, []
        for asked in under_way:
            if frontend.is_next(asked.c, asked.frame) and not self._is_decided(asked, tree, now, leader, propose):
                self.under_way.append(asked)

    def _begin(self, c: Connection, frame: bytes, tree: Tree, now: Micros, leader: ReplicaId | None) -> None:
        """Work out the change, or refuse it."""
        frontend = self._frontend
        answer = frontend.answer_reconfig
        if not tree.may(c.session, _CONFIG, PERM_WRITE):
            answer(c, ERR_NO_AUTH)
            return
        try:
            request = decode_request(frame[4:])[1]
        except RemoteProtocolError:
            answer(c, ERR_MARSHALLING)
            return
        assert isinstance(request, Reconfig)
        if request.configuration not in (VERSION_ANY, tree.nodes[_CONFIG].mzxid):
            answer(c, ERR_BAD_VERSION)
            return
        before = Configuration.decode(tree.configuration)
        try:
            after = wanted(request, before, self._disk_of)
            if leader is not None and after.member(leader) is None:
                raise ConfigError(
                    f"replica {leader} is the leader. Use `synod member remove {leader}`, which transfers leadership "
                    "first"
                )
        except ConfigError as wrong:
            self._note(f"rejected a client's reconfig: {wrong}")
            answer(c, ERR_BAD_ARGUMENTS)
            return
        change = Change(after, before.digest(), frontend.draw_secret(16))
        self.under_way.append(_Asked(c, frame, tree.configuration, change, now))

    def _is_decided(self, asked: _Asked, tree: Tree, now: Micros, leader: ReplicaId | None, propose: Propose) -> bool:
        """Answer a request if its change is applied, refused or too late. Else ask the leader again when it is time.

        A change that may have been proposed is refused only when another one was made in its place. Success waits
        until a quorum knows the change: before that, the others would need a quorum of the former voters to continue.
        """
        answer = self._frontend.answer_reconfig
        is_made = self._is_made(asked.change)
        if is_made and self._is_known(asked.change):
            answer(asked.c, 0)
        elif not is_made and tree.configuration != asked.before:
            if tree.is_applying:
                return False  # it may be this very change
            if Configuration.decode(tree.configuration).generation < asked.change.configuration.generation:
                self._begin(asked.c, asked.frame, tree, now, leader)  # only disks were named, which clients do not see
            else:
                answer(asked.c, ERR_BAD_VERSION)  # another change came first
        elif now >= asked.until:
            self._note("a client's reconfig timed out. Check `synod member list` for a replica that is behind or down")
            answer(asked.c, ERR_OPERATION_TIMEOUT if asked.may_be_proposed else ERR_NEW_CONFIG_NO_QUORUM)
        elif is_made or now < asked.next_at:
            return False
        else:
            asked.next_at = now + ASKS_EVERY
            refusal = propose(asked.change)
            if isinstance(refusal, bool) or asked.may_be_proposed:
                asked.may_be_proposed = asked.may_be_proposed or refusal is True
                return False
            self._note(f"rejected a client's reconfig: {refusal}")
            answer(asked.c, ERR_BAD_ARGUMENTS)
        return True
