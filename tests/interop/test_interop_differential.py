"""A cell answers frames like Apache ZooKeeper: every field of every reply, and the order of all events.

The frames of the first test are random. The others each have those of one feature.
"""

import contextlib

import pytest
from interop_walk import Ask, Burst, Line, Player, Walk
from interop_wire import (
    CHILDREN,
    CREATE,
    CREATE_CONTAINER,
    CREATE_TTL,
    DELETE,
    EXISTS,
    GET,
    GET_ACL,
    MULTI,
    OPEN,
    SET,
    SET_ACL,
    WHO_AM_I,
    Wire,
    create,
    create_ttl,
    multi,
    read,
    set_acl,
    set_data,
    text,
    versioned,
)

from _peers import Peer
from _waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.requires("zookeeper")]

WALKS = [(0, 400), *(pytest.param(seed, 1_500, marks=pytest.mark.thorough) for seed in range(4))]


@pytest.mark.parametrize(("seed", "operations"), WALKS)
def test_a_cell_answers_as_zookeeper_does(
    zookeeper: Peer, synod_cell: Peer, root: str, seed: int, operations: int
) -> None:
    """Replies are compared completely; zxids, sessions and times only by their order."""
    players = []
    walked = f"{root}/walk"  # in a new parent: the numbers of sequential znodes count all changes in theirs
    with contextlib.ExitStack() as stack:
        for system in (zookeeper, synod_cell):
            first = Wire(system.ports[0])
            stack.callback(first.drop)
            assert first.ask(CREATE, create(root)).err == first.ask(CREATE, create(walked)).err == 0
            players.append(Player(system))
            stack.callback(players[-1].end)
        done = 0
        for step in Walk(seed, walked, operations).steps():
            for player in players:
                player.play(step)
            oracle, cell = (player.lines for player in players)
            for at in range(done, max(len(oracle), len(cell))):
                pair = [lines[at] if at < len(lines) else Line(-1, "", ("nothing",)) for lines in (oracle, cell)]
                assert pair[0] == pair[1], "\n".join(
                    [
                        f"ZooKeeper {pair[0]}",
                        f"synod     {pair[1]}",
                        "before:",
                        *(str(line) for line in oracle[max(0, at - 25) : at]),
                    ]
                )
            done = len(oracle)
        kinds = {line.told[0] for line in oracle if "event" in line.cause}
        assert {1, 2, 3, 4} <= kinds


Request = tuple[int, bytes]


def same_answers(systems: tuple[Peer, Peer], *requests: Request | tuple[int, Request | str]) -> list[Line]:
    """Send requests one after the other, each by an actor (0 unless given), to both systems. Returns the answers.

    A text is credentials that the actor sends.
    """
    told = []
    for system in systems:
        player = Player(system)
        try:
            for number, one in enumerate(requests):
                if isinstance(one[1], str):
                    player.prove(one[0], one[1])
                    continue
                actor, (op, body) = one if isinstance(one[1], tuple) else (0, one)
                player.play(Burst(actor, (Ask(op, body, f"request {number}"),)))
            told.append(player.lines)
        finally:
            player.end()
    assert told[1] == told[0]
    return told[0]


def errors(lines: list[Line]) -> list[object]:
    return [line.told[1] for line in lines if line.told[0] == "reply" and line.cause != "auth"]


@pytest.fixture
def systems(zookeeper: Peer, synod_cell: Peer) -> tuple[Peer, Peer]:
    return zookeeper, synod_cell


def test_znodes_with_a_time_to_live(systems: tuple[Peer, Peer], root: str) -> None:
    """They are made by one operation and in transactions. Impossible times are refused."""
    lines = same_answers(
        systems,
        (CREATE_TTL, create_ttl(root, b"v", 5, 3_600_000)),
        (EXISTS, read(root)),
        (CREATE_TTL, create_ttl(f"{root}/s-", b"v", 6, 3_600_000)),
        (CREATE, create(f"{root}/child")),
        (CREATE_TTL, create_ttl(f"{root}/longest", b"v", 5, (1 << 40) - 1)),
        (CREATE_TTL, create_ttl(f"{root}/x", b"v", 5, 1 << 40)),
        (CREATE_TTL, create_ttl(f"{root}/x", b"v", 5, 0)),
        (CREATE_TTL, create_ttl(f"{root}/x", b"v", 5, -1)),
        (CREATE_TTL, create_ttl(f"{root}/x", b"v", 0, 5)),
        (CREATE, create(f"{root}/x", b"v", 5)),
        (MULTI, multi((CREATE_TTL, create_ttl(f"{root}/m", b"v", 5, 3_600_000)), (SET, set_data(f"{root}/m", b"w")))),
        (CHILDREN, read(root)),
    )
    assert errors(lines) == [0, 0, 0, 0, 0, -8, -8, -8, -8, -8, 0, 0]


def test_the_cell_deletes_what_is_due(system: Peer, root: str) -> None:
    """A znode whose time to live is over, and an empty container, while no client writes."""
    wire = Wire(system.ports[0])
    try:
        for op, body in (
            (CREATE_TTL, create_ttl(f"{root}-ttl", b"v", 5, 500)),
            (CREATE_CONTAINER, create(f"{root}-box", b"", 4)),
            (CREATE, create(f"{root}-box/x")),
            (DELETE, versioned(f"{root}-box/x")),
        ):
            assert wire.ask(op, body).err == 0
        for path in (f"{root}-ttl", f"{root}-box"):
            wait_for(lambda path=path: wire.ask(EXISTS, read(path)).err == -101)
    finally:
        wire.drop()


def quota(path: str, limits: bytes) -> list[Request]:
    """What zkCli's `setquota` sends."""
    above = f"/zookeeper/quota{path}"
    return [
        (CREATE, create(above)),
        (CREATE, create(f"{above}/zookeeper_limits", limits)),
        (CREATE, create(f"{above}/zookeeper_stats", b"count=0,bytes=0")),
    ]


def test_quotas(systems: tuple[Peer, Peer], root: str) -> None:
    """A hard limit refuses, a soft one does not, and the statistics show what there is."""
    statistics = (GET, read(f"/zookeeper/quota{root}/zookeeper_stats"))
    lines = same_answers(
        systems,
        (CREATE, create(root, b"12")),
        (CREATE, create(f"{root}/a", b"34")),
        *quota(root, b"count=-1,bytes=-1=;byteHardLimit=10;countHardLimit=3"),
        statistics,
        (CREATE, create(f"{root}/b", b"x")),
        statistics,
        (CREATE, create(f"{root}/c", b"x")),
        (SET, set_data(f"{root}/a", b"3456789")),
        (SET, set_data(f"{root}/a", b"34567890")),
        (SET, set_data(f"{root}/a", b"34567890", 77)),
        statistics,
        (DELETE, versioned(f"{root}/b")),
        statistics,
        (SET, set_data(f"/zookeeper/quota{root}/zookeeper_limits", b"count=1,bytes=1")),
        (CREATE, create(f"{root}/c", b"x")),
        (CREATE, create(f"{root}/d", b"x")),
        statistics,
        (DELETE, versioned(f"/zookeeper/quota{root}/zookeeper_limits")),
        (DELETE, versioned(f"/zookeeper/quota{root}/zookeeper_stats")),
        (CREATE, create(f"{root}/e", b"x")),
    )
    assert errors(lines).count(-125) >= 3


def test_the_super_user_passes_every_access_list(systems: tuple[Peer, Peer], root: str) -> None:
    """It repairs a znode that no other client can reach. Its session has two identities, and gets one reply."""
    locked = ((31, "digest", "other:x"),)
    lines = same_answers(
        systems,
        (CREATE, create(root, b"v", 0, locked)),
        (2, (GET, read(root))),
        (2, (SET_ACL, set_acl(root, OPEN))),
        (2, "super:wrong"),
        (2, (GET, read(root))),
        (2, "super:secret"),
        (2, (WHO_AM_I, b"")),
        (2, (GET, read(root))),
        (2, (SET_ACL, set_acl(root, OPEN))),
        (3, (GET, read(root))),
        (3, (GET_ACL, text(root))),
    )
    assert errors(lines) == [0, -102, -102, -102, 0, 0, 0, 0, 0]
