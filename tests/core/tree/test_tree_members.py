"""The members are part of the state: of the digest and the snapshots, and clients can read and watch them."""

import json

import pytest
from tree_world import World, digest, get_data, multi, op_set, set_acl, set_data, state_of

from synod.base import Change, Configuration, Member
from synod.core.tree import Tree, UnknownCommand, encode_addresses, encode_raise

FIRST = Configuration("0123456789abcdef" * 2, tuple(Member(i, f"127.0.0.1:{7000 + i}") for i in (1, 2, 3)))
GROWN = FIRST.added(4, "127.0.0.1:7004")
CONFIG = b"/zookeeper/config"
SYNOD = b"/zookeeper/synod"


def value(before: Configuration, after: Configuration) -> bytes:
    return Change(after, before.digest(), b"i" * 16).encode()


def world() -> World:
    return World(Tree(configuration=FIRST.encode()))


def test_clients_can_read_and_watch_the_members() -> None:
    """A change of the members takes a zxid and a version, and its event comes before any reply that shows it."""
    w = world()
    session = w.connect(1)
    assert w.read(session, get_data(1, CONFIG, watch=True)).field() == FIRST.encode()
    zxid = w.tree.zxid
    w.apply(value(FIRST, GROWN))
    [event] = w.sink.take(1)
    assert event.event() == (3, CONFIG)
    assert event.zxid == w.tree.zxid == zxid + 1
    reply = w.read(session, get_data(2, CONFIG))
    assert reply.field() == GROWN.encode() == w.tree.configuration
    stat = reply.stat()
    assert (stat["mzxid"], stat["version"]) == (zxid + 1, 1)


def test_a_change_that_does_not_fit_is_a_slot_without_effect() -> None:
    """Only the slot advances, on every replica alike."""
    w = world()
    before = state_of(w.tree)
    slot = w.tree.slot
    for wrong in (value(GROWN, GROWN.removed(1)), value(FIRST, FIRST.removed(1).removed(2))):
        w.apply(wrong)
    assert w.tree.slot == slot + 2
    assert w.tree.configuration == FIRST.encode()
    assert state_of(w.tree)[1:] == before[1:]


def test_the_members_are_in_the_digest_and_in_the_snapshot() -> None:
    """Replicas that disagree about the members have different digests. A restored replica knows them."""
    one, other = world(), world()
    one.apply(value(FIRST, GROWN))
    other.apply(value(FIRST, FIRST.removed(3)))
    assert digest(one.tree) != digest(other.tree)
    one.tree.begin_snapshot()
    chunks = []
    while (chunk := one.tree.snapshot_step(1_000)) is not None:
        chunks.append(chunk)
    again = Tree.restore(chunks)
    assert again.configuration == GROWN.encode()
    assert digest(again) == digest(one.tree)
    again.check()


def test_a_change_of_a_later_version_stops_the_replica_before_anything_changes() -> None:
    """If the replica skipped the change, its state would differ from that of its peers."""
    w = world()
    before = state_of(w.tree)
    with pytest.raises(UnknownCommand):
        w.apply(b"\xfe\x09" + bytes(64))
    assert state_of(w.tree) == before


def config_of(w: World, session: int) -> list[str]:
    return (w.read(session, get_data(1, CONFIG)).field() or b"").decode().split("\n")


def test_from_level_two_on_the_members_have_zookeepers_form() -> None:
    """Clients use only the addresses that they find: so those of all voters are there, or none, and none of observers."""
    w = world()
    session = w.connect(1)
    w.command(encode_raise(2))
    *servers, version = config_of(w, session)
    assert servers == [f"server.{i}=127.0.0.1:{7000 + i}:1:participant" for i in (1, 2, 3)]
    assert version == f"version={w.tree.zxid:x}"
    w.command(encode_addresses({1: ("a:21", "a:81"), 2: ("b:22", "")}))
    assert ";" not in "".join(config_of(w, session))
    w.read(session, get_data(1, CONFIG, watch=True))
    zxid = w.tree.zxid
    w.command(encode_addresses({3: ("[::1]:23", "c:7003"), 9: ("unknown:1", "")}))
    assert [event.event() for event in w.sink.take(1)] == [(3, CONFIG)]
    assert w.tree.zxid == zxid + 1
    assert config_of(w, session) == [
        "server.1=127.0.0.1:7001:81:participant;a:21",
        "server.2=127.0.0.1:7002:22:participant;b:22",
        "server.3=127.0.0.1:7003:23:participant;[::1]:23",
        f"version={zxid + 1:x}",
    ]
    w.apply(value(FIRST, FIRST.added(4, "127.0.0.1:7004", "observer")))
    w.command(encode_addresses({4: ("d:24", "d:84")}))
    assert "server.4=127.0.0.1:7004:84:observer" in config_of(w, session)
    w.command(encode_addresses({4: ("d:24", "d:84")}))
    assert w.tree.zxid == zxid + 3, "what is known is no write"


def test_from_level_two_on_the_json_is_beside_the_level() -> None:
    """A program that read it at the old path finds the same keys there."""
    w = world()
    session = w.connect(1)
    w.command(encode_raise(2), encode_addresses({1: ("a:21", "a:81")}))
    found = w.read(session, get_data(1, SYNOD)).field() or b""
    assert Configuration.decode(found) == FIRST
    assert json.loads(found)["feature_level"] == 2
    assert json.loads(found)["addresses"] == {"1": ["a:21", "a:81"]}
    w.apply(value(FIRST, GROWN))
    assert Configuration.decode(w.read(session, get_data(1, SYNOD)).field() or b"") == GROWN


def test_a_replica_that_takes_anothers_place_has_no_address_until_it_says_it() -> None:
    """Else clients would go to a machine that is gone."""
    w = world()
    session = w.connect(1)
    w.command(encode_raise(2), encode_addresses({i: (f"h{i}:2181", "") for i in (1, 2, 3)}))
    assert all(";" in line for line in config_of(w, session)[:-1])
    replaced = FIRST.replaced(3, "127.0.0.1:7009")
    w.apply(value(FIRST, replaced))
    assert config_of(w, session)[2] == "server.3=127.0.0.1:7009:1:observer"
    w.apply(value(replaced, replaced.promoted(3, 77)))
    assert ";" not in "".join(config_of(w, session))
    w.command(encode_addresses({3: ("new:2181", "")}))
    assert config_of(w, session)[2] == "server.3=127.0.0.1:7009:2181:participant;new:2181"


@pytest.mark.parametrize("path", [CONFIG, SYNOD])
def test_from_level_two_on_no_client_can_write_the_znodes_that_the_cell_reads(path: bytes) -> None:
    """Not even an operator, nor a client after an operator has opened the access list."""
    w = world()
    operator, session = w.connect(1), w.connect(2)
    w.auth(operator, b"super", b"")
    assert w.one(operator, set_data(1, path, b"{")).err == 0, "below the level it was possible"
    w.command(encode_raise(2), encode_addresses({1: ("a:21", "")}))
    assert w.one(operator, set_acl(1, path, [(31, b"world", b"anyone")])).err == 0
    before = w.tree.nodes[path].data
    for who in (operator, session):
        assert w.one(who, set_data(1, path, b"{")).err == -8
        assert [err for _, err, _ in w.one(who, multi(2, op_set(path, b"{"))).results()] == [-8]
    assert w.tree.nodes[path].data == before
    assert w.tree.addresses == {1: ("a:21", "")}


def test_a_restored_cell_shows_its_own_members() -> None:
    """Clients would otherwise follow `/zookeeper/config` to the replicas of the old cell."""
    w = world()
    w.command(encode_raise(2), encode_addresses({i: (f"old{i}:2181", "") for i in (1, 2, 3)}))
    other = Configuration("d" * 32, (Member(1, "10.0.0.1:7001"),))
    w.tree.start_new_cell(other.encode())
    w.tree.check()
    session = w.connect(1)
    assert config_of(w, session)[0] == "server.1=10.0.0.1:7001:1:participant"
    assert w.tree.addresses == {}
    assert Configuration.decode(w.read(session, get_data(1, SYNOD)).field() or b"") == other
