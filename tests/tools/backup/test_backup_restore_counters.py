"""After a restore into a running cell, no directory issues a sequence number again; or the restore refuses and changes nothing."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from unittest.mock import AsyncMock

import pytest

from _backup_files import CONFIGURATION, file_of, written
from _cells import sentence, synod
from _waiting import PATIENCE_S
from synod.admin import RefusedByCell
from synod.base import NoAuth, OutcomeUnknown
from synod.client import Cell, connect
from synod.core.tree import Tree
from synod.core.tree._acl import OPEN_ACL as TREE_OPEN_ACL
from synod.core.tree._znode import CONTAINER
from synod.server.embedded import local
from synod.tools.backup import _restore_online
from synod.tools.backup._restore_counters import GAP_MAX, next_number
from synod.tools.backup._restore_online import OnlineRestore, persistent_znodes, sequence_counters
from synod.tools.cli._output import print_error
from synod.tools.cli._progress import show_progress
from synod.tools.cli._restore import restore_into_cell
from synod.wire import ACL, PERM_ALL, PERM_DELETE, PERM_READ, Stat


def tree_with(counters: Mapping[str, int], containers: tuple[str, ...] = ()) -> Tree:
    """Return a tree of these znodes, each with the number of its next sequential child."""
    tree = Tree(configuration=CONFIGURATION.encode())
    tree.slot = 3
    for path, number in counters.items():
        if path != "/":
            node = tree.new_znode(path.encode(), b"", TREE_OPEN_ACL, 0, 0, CONTAINER if path in containers else 0)
            tree.attach(node, tree.nodes[path.rpartition("/")[0].encode() or b"/"])
        tree.touch(tree.nodes[path.encode()])
        tree.nodes[path.encode()].creates = number
    return tree


async def restore(cell: Cell, tree: Tree, below: str = "/", *, gap_max: int = GAP_MAX) -> None:
    counters = sequence_counters(tree, below)
    await OnlineRestore(
        cell,
        persistent_znodes(tree, below, 0),
        below,
        force=True,
        counters=counters,
        gap_max=gap_max,
        warn=print_error,
        progress=show_progress,
    ).run()


async def issued(cell: Cell, directory: str) -> int:
    return int((await cell.create(f"{directory}/n-", sequential=True))[-10:])


@pytest.fixture
async def hosts() -> AsyncIterator[str]:
    with local() as started:
        yield started.hosts


@pytest.fixture
async def cell(hosts) -> AsyncIterator[Cell]:
    async with connect(hosts) as connected:
        yield connected


@pytest.mark.parametrize("before", [None, 0, 3, 700])
async def test_a_counter_is_as_high_as_in_the_backup_and_in_the_cell(cell, before):
    """The directories have no children left, as ClickHouse's. One was deleted, or made again, or has issued more numbers."""
    if before is not None:
        await restore(cell, tree_with({"/table": 1, "/table/numbers": before}))
    await restore(cell, tree_with({"/": 9, "/table": 2, "/table/numbers": 613, "/table/log": 2}))
    assert await cell.children("/table/numbers") == []
    assert await issued(cell, "/table/numbers") == max(before or 0, 613)
    assert (await issued(cell, "/table/log"), await issued(cell, "")) == (2, 9)


async def test_raising_a_counter_survives_a_failover(cell):
    """It can take minutes. The lost transaction was not applied, which only reading the counter shows."""
    multi, lost = cell.multi, []

    async def unreliable(operations):
        if len(operations) > 100 and not lost:
            lost.append(operations)
            raise OutcomeUnknown("the connection was lost")
        return await multi(operations)

    cell.multi = unreliable
    await restore(cell, tree_with({"/numbers": 900}))
    assert lost
    assert await issued(cell, "/numbers") >= 900


async def test_a_subtree_raises_the_counters_above_it_and_none_beside_it(cell):
    """Otherwise the restored item would collide with a later one."""
    await cell.create("/other")
    await restore(cell, tree_with({"/queue": 8, "/queue/n-0000000005": 0, "/other": 50}), "/queue/n-0000000005")
    assert (await issued(cell, "/queue"), await issued(cell, "/other")) == (8, 0)


async def test_a_name_that_ends_in_digits_is_not_taken_for_a_counter(cell, capsys):
    """Hashes, times and keys look like sequence numbers."""
    await restore(cell, tree_with({"/blocks": 1, "/blocks/202612_17345678901734567890": 0}))
    assert (await issued(cell, "/blocks"), capsys.readouterr().err) == (1, "")


async def test_too_large_a_gap_is_refused_before_anything_is_written(cell):
    """The limit is on the sum of what is missing, so a high counter that the cell still has costs nothing."""
    await restore(cell, tree_with({"/kept": 500, "/extra": 0}))
    tree = tree_with({"/kept": 500, "/small": 30, "/large": 40})
    with pytest.raises(RefusedByCell, match=r"of /large is 40 .*Nothing was changed.* --max-sequence-gap 70 "):
        await restore(cell, tree, gap_max=69)
    assert await cell.children("/") == ["extra", "kept", "zookeeper"]
    await restore(cell, tree, gap_max=70)
    assert await issued(cell, "/large") == 40


async def test_a_counter_that_the_login_cannot_raise_is_refused_before_anything_is_written(cell):
    """Finding that out leaves the counters as they were."""
    await cell.create("/allowed")
    await cell.create("/numbers", acl=[ACL(PERM_ALL & ~PERM_DELETE, "world", "anyone")])
    with pytest.raises(RefusedByCell, match=r"of /numbers is 5 .*credentials.*Nothing was changed"):
        await restore(cell, tree_with({"/allowed": 5, "/numbers": 5, "/new": 0}))
    assert (await cell.exists("/new"), await issued(cell, "/allowed")) == (None, 0)


async def test_the_counter_of_an_empty_protected_directory_is_raised(cell):
    """Its ACL forbids the restore to create children, and is in force at the end."""
    tree = tree_with({"/numbers": 5})
    tree.nodes[b"/numbers"].acl = tree.share_acl(((PERM_READ, b"world", b"anyone"),))
    await restore(cell, tree)
    assert next_number(await cell.exists("/numbers")) == 5
    with pytest.raises(NoAuth):
        await issued(cell, "/numbers")


async def test_only_containers_that_the_cell_would_delete_lose_their_counters(cell):
    """The directory of a busy lock must not hold up a restore. A container with a value of its own must stay one that is kept."""
    counters = {"/lock": 10**9, "/queue": 7, "/queue/n-0000000002": 0, "/valued": 4}
    tree = tree_with(counters, containers=("/lock", "/queue", "/valued"))
    tree.nodes[b"/valued"].version = 1
    await restore(cell, tree)
    assert (await cell.exists("/valued")).version == 1
    assert [await issued(cell, path) for path in ("/lock", "/queue", "/valued")] == [0, 7, 4]


@pytest.mark.parametrize("in_backup", [4, -4])
async def test_what_goes_back_is_reported(cell, capsys, in_backup):
    """That is a version, and the counter of a directory that the backup does not have."""
    for path in ("/new", "/plain", "/plain/child"):
        await cell.create(path)
    await cell.delete(await cell.create("/new/n-", sequential=True))
    tree = tree_with({"/metadata": 0, "/same": 0})
    tree.nodes[b"/metadata"].version = in_backup
    await restore(cell, tree)
    deleted, version = capsys.readouterr().err.splitlines()
    assert "deleting /new, which" in deleted
    assert "the version of /metadata is lower" in version


def test_a_counter_is_read_after_its_cversion_has_wrapped():
    """From 2**30 numbers on, cversion is negative."""
    stat = Stat(0, 0, 0, 0, 0, 2 * 2_000_000_000 - 3 - 2**32, 0, 0, 0, 3, 0)
    assert next_number(stat) == 2_000_000_000


async def test_the_command_names_options_that_work(hosts, cell, tmp_path):
    """The backup comes from stdin."""
    data = file_of(tree_with({"/busy": 10**9, "/numbers": 20}))
    refused = await asyncio.to_thread(synod, "restore", written(tmp_path / "b", data), "--cell", hosts)
    assert (refused.returncode, sentence(refused.stderr).endswith("--skip-sequence /busy.")) == (1, True)
    options = ("--cell", hosts, "--skip-sequence", "/bu*", "--max-sequence-gap", "20")
    done = await asyncio.to_thread(synod, "restore", "-", *options, stdin=data)
    assert (done.returncode, done.stderr) == (0, "")
    assert await issued(cell, "/numbers") == 20


@pytest.mark.parametrize("is_zookeeper", [False, True])
def test_the_advice_fits_the_server(is_zookeeper, tmp_path, monkeypatch, capsys):
    """ZooKeeper cannot begin from a backup, and `synod backup` cannot copy it."""
    if is_zookeeper:
        monkeypatch.setattr(_restore_online, "_is_zookeeper", AsyncMock(return_value=True))
    tree = tree_with({"/kept": 0})
    tree.zxid = 1 << 60
    file = written(tmp_path / "b", file_of(tree))
    options = {"below": "/", "timeout": PATIENCE_S, "as_json": False}
    with local() as started:
        restore_into_cell(file, started.hosts, force=False, **options)
        said = capsys.readouterr().err
        with pytest.raises(RefusedByCell, match="first keep a copy") as refusal:
            restore_into_cell(file, started.hosts, force=False, **options)
    assert ("zookeeper.md" in said, "--bundle" in said) == (is_zookeeper, not is_zookeeper)
    assert ("`synod backup`" in str(refusal.value)) != is_zookeeper
