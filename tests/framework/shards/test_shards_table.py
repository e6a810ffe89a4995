"""The table of shards: all versions read it alike, and a wrong one ends no instance."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from _cases import in_one_test
from synod.base import BadArguments
from synod.formats.services import Table, UnreadableTable, shard_of

owners = st.lists(st.sampled_from([None, "a", "b", "ü", "\ud800", "a,b", '"']), min_size=1, max_size=50)
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.sampled_from(["instances", "owners"]), inner),
    max_leaves=8,
)


def test_the_shard_of_a_key_never_changes():
    """Callers and instances of different versions must find the same shard: these numbers never change."""
    assert [shard_of(key, 256) for key in ("/items/sku-17", "/items/ü", "/items/\udcff", "")] == [20, 0, 112, 194]
    assert {shard_of(f"/items/{number}", 256) for number in range(5000)} == set(range(256))


@given(owners)
def test_a_table_is_read_as_it_was_written(names):
    """All its readers see the same owners."""
    table = Table.decode(Table.of(names).encode())
    assert table == Table.of(names)
    assert [table.owner_of(shard) for shard in range(table.count)] == names
    for name in {"another", *names} - {None}:
        assert table.shards_of(name) == tuple(shard for shard, owner in enumerate(names) if owner == name)


def test_a_later_version_can_add_fields():
    """An older instance reads the rest."""
    table = Table.of(["a", None, "b"])
    assert Table.decode(json.dumps({"hot": {"/items/5": "b"}, **json.loads(table.encode())}).encode()) == table


@given(st.binary(max_size=30) | values.map(lambda value: json.dumps(value).encode()))
def test_an_unreadable_table_is_a_clear_error(value):
    """It comes from the cell, where another program can have written anything: no other error may reach the instance."""
    try:
        table = Table.decode(value)
    except UnreadableTable:
        return
    assert all(table.owner_of(shard) in (None, *table.instances) for shard in range(table.count))


@in_one_test(
    "value",
    [
        b"",
        b"[" * 100_000,
        b"9" * 5_000,
        b'{"instances":["a"],"owners":[1]}',
        b'{"instances":["a"],"owners":[-1]}',
        b'{"instances":["a"],"owners":[false]}',
        b'{"instances":["a"],"owners":[0.0]}',
        b'{"instances":["a","a"],"owners":[0,1]}',
        b'{"instances":"a","owners":[0]}',
        b'{"instances":[["a"]],"owners":[0]}',
        b'{"instances":["a"],"owners":[[]]}',
        b'{"instances":[],"owners":[]}',
        b'{"instances":[],"owners":[' + b"null," * 65_536 + b"null]}",
    ],
)
def test_tables_that_no_planner_writes_are_refused(value):
    """Each would otherwise name a wrong owner, end the reader or fill its memory."""
    with pytest.raises(UnreadableTable, match="Nothing was changed"):
        Table.decode(value)


def test_a_table_refuses_owners_that_it_does_not_name():
    """A planner's mistake ends here, not at all readers."""
    with pytest.raises(BadArguments):
        Table(("a",), (0, 1))


def test_tables_are_small():
    """The cell writes a table at each change of the instances, and sends it to all: 1 KB for 256 shards."""
    names = [f"inventory-{number:04}" for number in range(100)]
    assert len(Table.of(names[shard % 3] for shard in range(256)).encode()) < 1_000
    assert len(Table.of(names[shard % 100] for shard in range(4096)).encode()) < 15_000
