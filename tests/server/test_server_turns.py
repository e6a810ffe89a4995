"""A turn of the host, and when it lets other processes of the machine run first."""

import asyncio
import os
from unittest.mock import Mock

import pytest

from _cells import config_document
from synod.core.replica import Ready
from synod.core.storage import Identity, RealFileSystem, format_directory
from synod.server import parse_config
from synod.server._host import Host, monotonic

pytestmark = pytest.mark.requires("pure")  # methods of compiled classes cannot be replaced


def ready(*, more: bool) -> Ready:
    """An empty output that may announce more."""
    made = Ready()
    made.more = more
    return made


@pytest.mark.parametrize(("pieces", "yields"), [(1, 0), (2, 0), (3, 1), (6, 4)])
async def test_a_backlog_lets_others_go_first_and_a_write_does_not(tmp_path, monkeypatch, pieces, yields) -> None:
    """A write needs two steps and is never delayed; a longer backlog yields the processor between steps."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    format_directory(RealFileSystem(), config.data_dir, Identity(1, 1, config.configuration, 1))
    host = Host(config, on_stop=print)
    try:
        left = iter([ready(more=True) for _ in range(pieces - 1)] + [ready(more=False)])
        monkeypatch.setattr(host.inputs, "ready", lambda: next(left))
        yielded: list[int] = []
        monkeypatch.setattr(os, "sched_yield", lambda: yielded.append(1))
        monkeypatch.setattr("synod.server._host.FLUSH_S", 60.0)
        host._turn()
        assert len(yielded) == yields
        assert next(left, None) is None
    finally:
        host.close()


@pytest.mark.parametrize("event", ["peer", "disk"])
@pytest.mark.parametrize("state", ["idle", "scheduled", "timeout due"])
async def test_a_vote_is_handled_immediately_unless_other_input_may_wait(tmp_path, monkeypatch, event, state) -> None:
    """No timeout runs before the other sockets are read: after a stall, they hold the pings that keep sessions alive."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    format_directory(RealFileSystem(), config.data_dir, Identity(1, 1, config.configuration, 1))
    host = Host(config, on_stop=print)
    try:
        now = monotonic()
        monkeypatch.setattr("synod.server._host.monotonic", lambda: now)
        host.inputs = core = Mock(**{"ready.return_value": Ready()})
        host._due = now if state == "timeout due" else now + 1
        if state == "scheduled":
            host.poke()
        if event == "peer":
            host.peer_message(2, b"vote", is_last=True)
        else:
            host.persisted(1, 0.001, 1)
        assert core.ready.call_count == (state == "idle")
        assert not core.tick.called
        await asyncio.sleep(0)
        assert core.ready.called
        assert core.tick.called or state != "timeout due"
    finally:
        host.close()
