"""Page and terminal say why the last holders of a lock lost it."""

import asyncio
from types import SimpleNamespace

import pytest
from page_world import replica

import synod
from _cells import synod as typed
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.core.tree._acl import OPEN_ACL
from synod.server.page import AuthorizedView
from synod.server.page._losses import Losses
from synod.tools.cli._locks import locks_text


async def test_a_lost_lock_names_its_last_holders(tmp_path):
    """One was not heard, another was broken by an operator; those that only waited are not named."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        path = "/locks/nightly"
        async with synod.connect(running.hosts, session_timeout_ms=1_000) as silent:
            lock = silent.lock(path, identifier="<b>import</b>")
            await lock.acquire()
            waiting = asyncio.create_task(cell.lock(path, identifier="the next").acquire())
            await running.until("locks", lambda found: found["locks"])
            session = silent.session
            silent._abandon()  # as if its process had hung: the cell hears no more of it
        assert await waiting
        shown = (await running.page(f"locks?path={path}"))["locks"][0]
        assert [(one["name"], one["reason"], one["silent_ms"]) for one in shown["before"]] == [
            ("<b>import</b>", "silent", session.timeout_ms)
        ]
        await running.operate("break-lock", path=path, node=shown["queue"][0]["node"], why="hangs")
        found = await running.page(f"locks?path={path}")
        assert found["locks"] == []
        assert next((one["name"], one["by"], one["why"]) for one in found["before"]) == (
            "the next",
            "",
            "hangs",
        )
        said = (await asyncio.to_thread(typed, "locks", path, cell=running.hosts)).stdout.splitlines()
        assert said[0] == "no client holds this lock"
        assert said[1].startswith("previously: the next ")
        assert said[1].endswith(" ago, broken by an operator: hangs")
        assert said[2].endswith(" ago, unresponsive for 1 s")


@pytest.mark.parametrize("way", ["name", "directory", "deleted"])
async def test_access_lists_hold_for_lost_locks(tmp_path, way):
    """A name that only its owner may read stays hidden, and so does a lock below a directory that only it may list.

    That holds after the directory is deleted, as the cell does with empty ones.
    """
    secret = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28)]
    async with (
        replica(tmp_path) as running,
        synod.connect(running.hosts) as cell,
        synod.connect(running.hosts) as other,
    ):
        await cell.create("/locks/s", makepath=True)
        if way == "deleted":
            await cell.set_acl("/locks/s", [*secret, ACL(PERM_ALL - PERM_READ, "world", "anyone")])
        path = await cell.create("/locks/s/x__lock__", b"password", ephemeral=True, sequential=True, acl=secret)
        await other.delete(path)
        session = f"0x{other.session_id:x}"
        if way == "directory":
            await cell.set_acl("/locks/s", secret)
        if way == "deleted":
            await cell.delete("/locks/s")
        found = (await running.page("locks?path=/locks/s"))["before"]
        assert [(one["name"], one["reason"], one["by"]) for one in found] == (
            [("", "client", session)] if way == "name" else []
        )


def test_a_name_that_is_no_text_ends_no_page():
    """Any client can give its znodes such names."""
    node = SimpleNamespace(acl=OPEN_ACL, owner=1, ctime=0, czxid=1, data=b"\xff")
    path = b"/locks/a/\xff__lock__0000000001"
    lost = SimpleNamespace(**vars(node), acl_above=OPEN_ACL, path=path, first=path, at_ms=0, timeout_ms=1_000, by=0)
    tree = SimpleNamespace(nodes={b"/": node}, losses=SimpleNamespace(count=1, kept=[lost]))
    (shown,) = Losses().of(AuthorizedView(tree, [], {}, 0), b"/locks/a")
    assert shown["name"] == "\ufffd"


def test_no_text_of_a_client_steers_a_terminal():
    """Neither the paths of locks nor the names and reasons of those that lost them."""
    escape = "\x1b[2J"
    former = {
        "name": escape,
        "host": escape,
        "pid": 1,
        "lost_ms": 0,
        "silent_ms": 0,
        "reason": "operator",
        "by": escape,
        "why": escape,
    }
    found = {"now_ms": 0, "locks": [], "deadlocks": [[escape]], "suspected": [[escape]], "before": [former]}
    said = locks_text(found, "/locks/a")
    assert "\x1b" not in said
    assert len(said.splitlines()) == 4


def test_the_place_of_a_command_is_shown_once():
    """The identifier of `synod lock` has host and pid for other clients, and `synod locks` does not repeat them."""
    former = {"name": "app1:7 sleep", "host": "app1", "pid": 7, "lost_ms": 0, "silent_ms": 0, "reason": "silent"}
    found = {"now_ms": 0, "locks": [], "deadlocks": [], "suspected": [], "before": [former]}
    assert "previously: sleep app1:7 lost it" in locks_text(found, "/locks/a")
