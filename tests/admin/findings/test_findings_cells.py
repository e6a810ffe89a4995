"""`synod doctor` and the dashboard find the faults of real replicas, which run in this process."""

import asyncio
import contextlib
import json
import shutil
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from bench.peers import format_replica, free_ports

from _cells import Replica, synod, write_config
from _certificates import CELL_ID, replica_files
from _tls import user_files
from _waiting import PATIENCE_S, wait_for, wait_until
from synod.admin import Probe, probe
from synod.admin.findings import Diagnosis, diagnose, english
from synod.base import BALLOT_ZERO, Address, Member
from synod.certs import Keyring, find_keyring
from synod.client import Unavailable
from synod.core.replica import decode_message, encode_message
from synod.server import Server, _peer_troubles, _peers, load_config
from synod.server._status import host_status
from synod.server.http import _peer_survey
from synod.tools.cli import _doctor, _operator
from synod.tools.cli._dashboard import fetch_page
from synod.tools.cli._operator import Deadline, find_leader, find_replicas
from synod.tools.cli._status import show_status

TIMEOUT_S = 10.0


@pytest.fixture(autouse=True)
def without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests ask until they see what they expect, so nothing needs time to settle."""
    monkeypatch.setattr(_doctor, "SETTLE_S", 0)
    monkeypatch.setattr(_peer_survey, "INTERVAL_S", 0)
    for name in ("PORTS_OPEN_S", "PORTS_CLOSED_S"):
        monkeypatch.setattr(_peer_troubles, name, 0)


@pytest.fixture
def closed() -> Iterator[Address]:
    """An address that refuses connections, and that no other test can take."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield Address(*bound.getsockname())


class Cell:
    """Three replicas. `keyring` gives them the certificates of `--join`."""

    def __init__(self, directory: Path, *, tls: bool, keyring: Keyring | None) -> None:
        self.directory = directory
        self.servers: dict[int, Server] = {}
        ports = iter(free_ports(9))
        self.listen = {
            id_: {kind: f"127.0.0.1:{next(ports)}" for kind in ("client", "peer", "http")} for id_ in (1, 2, 3)
        }
        self.hosts = ",".join(one["client"] for one in self.listen.values())
        for id_, listen in self.listen.items():
            document = {"id": id_, "cell_id": CELL_ID, "data_dir": f"data-{id_}", "listen": listen}
            document["peers"] = [{"id": peer, "address": one["peer"]} for peer, one in self.listen.items()]
            document["timing"] = {"first_wait_ms": 0}
            if tls:
                files = replica_files(directory / f"tls-{id_}", id_)
                document["tls"] = {"ca": str(files.ca), "cert": str(files.cert), "key": str(files.key)}
                if keyring is not None:
                    pair = keyring.issue_replica(CELL_ID, id_, ["127.0.0.1"])
                    for path, text in ((files.ca, keyring.authorities), (files.cert, pair.cert), (files.key, pair.key)):
                        path.write_text(text)
            format_replica(write_config(directory / f"{id_}.toml", document))

    async def start(self, id_: int, wall: Callable[[], int] | None = None, **changes: Any) -> None:
        config = replace(load_config(self.directory / f"{id_}.toml"), **changes)
        self.servers[id_] = Server(config, owns_process=False, wall=wall)
        await self.servers[id_].start()

    async def stop(self, id_: int) -> None:
        await self.servers.pop(id_).stop(hand_over=False)

    async def wipe(self, id_: int) -> None:
        await self.stop(id_)
        shutil.rmtree(self.directory / f"data-{id_}")
        format_replica(self.directory / f"{id_}.toml")
        await self.start(id_)

    async def shows(self, *keys: str, hosts: str = "") -> Diagnosis:
        """Wait until the doctor has exactly these findings, apart from notes. The test's own disk may be slow."""

        def look() -> Diagnosis | None:
            found = diagnose(_doctor.observe(hosts or self.hosts, TIMEOUT_S))
            last[:] = [one.key for one in found.findings if one.level != "note"]
            is_as_expected = {key for key in last if key in keys or not key.startswith("disk-slow")} == set(keys)
            return found if is_as_expected else None

        last: list[str] = []
        try:
            return await asyncio.to_thread(wait_for, look, str(keys))
        except AssertionError:
            pytest.fail(f"expected {keys}, and last saw {last}")

    async def dashboard(self, condition: Callable[[dict[str, Any]], object]) -> None:
        """Wait until the data of the dashboard's first page meets a condition."""
        await asyncio.to_thread(wait_for, lambda: condition(fetch_page(self.hosts, "now", PATIENCE_S)), "the page")


@contextlib.asynccontextmanager
async def running(directory: Path, *, tls: bool = False, keyring: Keyring | None = None) -> AsyncIterator[Cell]:
    cell = Cell(directory, tls=tls, keyring=keyring)
    try:
        for id_ in cell.listen:
            await cell.start(id_)
        await cell.shows()
        yield cell
    finally:
        for id_ in [*cell.servers]:
            await cell.stop(id_)


def advice(found: Diagnosis, id_: str) -> str:
    return " ".join(english(sentence) for one in found.findings if one.id == id_ for sentence in one.advice)


async def test_a_cell_that_loses_a_disk_and_then_its_majority(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The doctor, the dashboard, `synod status` and the operators' commands all name the real cause."""
    async with running(tmp_path) as cell:
        await cell.wipe(2)
        assert "`synod member replace 2`" in advice(await cell.shows("disk-lost:2"), "disk-lost")
        await cell.dashboard(lambda now: "disk-lost:2" in [one["id"] for one in now["troubles"]])

        def fetched_status(id_: int) -> dict[str, Any]:
            return asyncio.run(probe(cell.servers[id_].config.client, PATIENCE_S, tls=None)).status

        def status_names_the_cure() -> bool:
            show_status(cell.hosts, timeout=TIMEOUT_S, as_json=False)
            said = capsys.readouterr().out
            return "its disk is rejected" in said and "`synod member replace 2`" in said

        await asyncio.to_thread(wait_for, status_names_the_cure, "the cure below the table")
        await asyncio.to_thread(wait_for, lambda: fetched_status(1)["peers"][0]["rejected"], "replica 1's rejection")
        await cell.stop(2)
        await cell.shows("disk-lost:2")
        await cell.stop(3)
        await cell.shows("majority-lost", "disk-lost:2", "replica-down:3")
        await cell.dashboard(lambda now: now["troubles"] and now["troubles"][0]["id"] == "majority-lost")


def test_the_last_poll_does_not_hide_a_lost_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """That poll gets no time, and its failure must not become the message "Is the cell running?"."""
    for find in (find_leader, find_replicas):
        deadline, polls = Deadline(PATIENCE_S), []

        def answers(*_: object, deadline: Deadline = deadline, polls: list[None] = polls, **__: object) -> list[dict]:
            polls.append(None)
            if len(polls) == 1:
                return [{"role": "electing", "leader": None, "readable": False, "http": "db1:8101"}]
            deadline.__init__(0)
            raise Unavailable("no replica responds. Is the cell running?")

        monkeypatch.setattr(_operator, "_answers", answers)
        with pytest.raises(Unavailable, match="lost its majority"):
            find("db1:2181", deadline)


async def test_blocked_ports_a_wrong_clock_and_a_slow_disk(tmp_path: Path, closed: Address) -> None:
    """A port is blocked by telling others an address at which nothing listens."""
    async with running(tmp_path) as cell:
        await cell.stop(1)  # replica 2 dials replica 1, so the other direction is never used
        await cell.start(1, moved_peers=(Member(2, str(closed)),), advertised_http=closed)
        found = await cell.shows("peer-port-blocked:2", "http-port-blocked:1")
        assert "The peer port of replica 2 cannot be reached from replica 1" in [
            english(one.problem) for one in found.findings
        ]

        await cell.stop(1)
        await cell.start(1, advertised_client=closed)
        await cell.shows("client-port-blocked:1", hosts=cell.listen[2]["client"])

        await cell.stop(1)
        await cell.start(1, wall=lambda: time.time_ns() // 1_000_000 - 3_600_000)
        for _ in range(3):
            cell.servers[3].host.persisted(0, 0.7, 1)
        await cell.shows("clock-skew:1", "disk-slow:3", f"not-a-member:{closed}", hosts=f"{cell.hosts},{closed}")


async def test_a_cell_with_tls_and_an_ordinary_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas ask each other with their own certificates. Each kind of bad credentials has its own finding."""

    def log_in(signer: str = "ca") -> None:
        files = user_files(tmp_path / signer, signer=signer)
        for name, path in (("CA", files.ca), ("CERT", files.cert), ("KEY", files.key)):
            monkeypatch.setenv(f"SYNOD_{name}", str(path))

    async def is_refreshed_without_a_probe(survey: _peer_survey.PeerSurvey) -> bool:
        """Whether a newer status came without a new reading of the clock, which only the client port gives."""
        for one in await survey.latest():
            if one.status and first.setdefault(id(one.clock_ms), one).status["uptime_ms"] < one.status["uptime_ms"]:
                return True
        return False

    first: dict[int, Probe] = {}

    def each(id_: str) -> list[str]:
        return [f"{id_}:{address}" for address in cell.hosts.split(",")]

    log_in()
    async with running(tmp_path, tls=True) as cell:
        await asyncio.to_thread(wait_for, lambda: not _doctor.observe(cell.hosts, TIMEOUT_S).why_no_tree, "the tree")
        await cell.dashboard(
            lambda now: sorted(str(one["role"]) for one in now["replicas"]) == ["follower", "follower", "leader"]
        )
        survey = _peer_survey.PeerSurvey(cell.servers[1].host)
        with contextlib.closing(survey):
            await wait_until(lambda: is_refreshed_without_a_probe(survey), every_s=0.01)
        assert not host_status(cell.servers[1].host)["uses_join"]
        log_in("stranger")
        await cell.shows(*each("tls-failed"))
        for name in ("CERT", "KEY"):
            monkeypatch.delenv(f"SYNOD_{name}")
        await cell.shows(*each("login-required"))
        monkeypatch.setenv("SYNOD_USER", "app")
        (tmp_path / "token").write_text("f00d")
        (tmp_path / "token").chmod(0o600)
        monkeypatch.setenv("SYNOD_TOKEN_FILE", str(tmp_path / "token"))
        await cell.shows(*each("login-rejected"))


async def test_a_cell_with_a_secret_is_told_to_heal_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The replicas know the kind of their cell, so the advice does not depend on the user's credentials."""
    secret = synod("secret").stdout.strip()
    monkeypatch.setenv("SYNOD_SECRET", secret)
    async with running(tmp_path, tls=True, keyring=find_keyring()) as cell:
        await cell.wipe(3)
        assert "automatically" in advice(await cell.shows("disk-lost:3"), "disk-lost")


async def test_each_way_to_get_no_status_is_told_apart(closed: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    """A name server that hangs costs no more than the timeout."""

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(4)
        writer.write(b"SSH-2.0\r\n")
        writer.close()

    assert (await probe(closed, PATIENCE_S, tls=None)).failure == "refused"
    async with await asyncio.start_server(greet, "127.0.0.1", 0) as other:
        assert (await probe(Address(*other.sockets[0].getsockname()), PATIENCE_S, tls=None)).failure == "stranger"
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with asyncio.timeout(PATIENCE_S):  # on a busy machine the connection itself may be late
            while (await probe(Address(*frozen.getsockname()), 0.1, tls=None)).failure != "hung":
                pass
    may_fail = threading.Event()

    def look_up(*_: object, **__: object) -> None:
        may_fail.wait(PATIENCE_S)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    hanging = await probe(Address("db1", 2181), 0.01, tls=None)
    may_fail.set()
    unknown = await probe(Address("db1", 2181), PATIENCE_S, tls=None)
    assert [(one.failure, one.reason) for one in (hanging, unknown)] == [
        ("name", "the DNS lookup timed out"),
        ("name", "Name or service not known"),
    ]


def test_the_exit_code_is_a_health_check(tmp_path: Path, closed: Address) -> None:
    """A new cell is healthy although it has no backup, unless the user requires one."""

    def doctor(*arguments: str, cell: str) -> tuple[int, str]:
        done = synod("doctor", "--timeout", "30", "--ignore", "disk-slow", *arguments, cell=cell)
        return done.returncode, done.stdout

    with Replica(tmp_path) as replica:
        said = wait_for(lambda: (done := doctor(cell=replica.hosts))[0] == 0 and done[1], "a healthy cell")
        assert "[backup-missing]" in said
        assert "Checked: majority, " in said
        assert "The cell is healthy. Replicas that responded: 1 of 1." in said
        strict = ("--max-backup-age", "1h", "--json")
        report = json.loads(
            wait_for(lambda: (done := doctor(*strict, cell=replica.hosts))[0] == 1 and done[1], "a warning")
        )
        assert (report["healthy"], report["level"]) == (False, "warning")
        assert "backup-missing" in [one["id"] for one in report["findings"]]
        wait_for(
            lambda: synod("backup", str(tmp_path / "b.synod"), "--force", cell=replica.hosts).returncode == 0,
            "a backup",
        )
        wait_for(lambda: doctor(*strict, cell=replica.hosts)[0] == 0, "a healthy cell with a backup")
    code, said = doctor(cell=str(closed))
    assert (code, f"critical: Nothing listens at {closed}" in said) == (3, True)


async def test_a_late_hello_accuses_no_healthy_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The same hello is reported if its sender stays away, as a replica with a rolled-back disk does."""

    async def deliver_late() -> None:
        reader, writer = await asyncio.open_connection(*cell.servers[1].config.peer)
        writer.write((len(hello) + 1).to_bytes(4) + _peers.LOOK + hello)
        refusal = await reader.read()
        writer.close()
        assert b"its disk was wiped or rolled back" in refusal

    async with running(tmp_path) as cell:
        await cell.stop(2)
        await cell.shows("replica-down:2")
        await cell.start(2)  # its hello shows replica 1 that it has voted, whoever leads
        await asyncio.to_thread(wait_for, lambda: 2 in cell.servers[1].host.replica.peers.connected, "its connection")
        hello = encode_message(
            replace(decode_message(cell.servers[2].host.replica.hello(1)), promised=BALLOT_ZERO, last_slot=0)
        )
        caplog.clear()
        await deliver_late()
        assert "wiped or rolled back" not in caplog.text
        await cell.stop(2)
        await asyncio.to_thread(wait_for, lambda: 2 not in cell.servers[1].host.replica.peers.connected, "its end")
        monkeypatch.setattr(_peer_troubles, "CONFIRM_S", 0)
        await deliver_late()
        await cell.shows("disk-lost:2")
        assert "replica 2 has forgotten" in caplog.text


@pytest.mark.parametrize("sign", ["none", "connected", "accepted"])
async def test_any_sign_of_life_clears_a_suspicion(sign: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A healthy replica is connected when its late hello arrives, or connects afterwards."""
    monkeypatch.setattr(_peer_troubles, "CONFIRM_S", 0)
    members, reported = (Member(2, "db2:7101"), Member(3, "db3:7101")), asyncio.Queue()
    peers = SimpleNamespace(connected={2: None} if sign == "connected" else {})
    replica = SimpleNamespace(peers=peers, configuration=SimpleNamespace(members=members))
    rejections = _peer_troubles.Rejections(replica, reported.put_nowait)
    rejections.note(2, _peer_troubles.SUSPICION)
    if sign == "accepted":
        rejections.accepted(2)
    monkeypatch.setattr(_peer_troubles, "CONFIRM_S", 0.001)
    rejections.note(3, f"3: {_peer_troubles.SUSPICION}")
    while not (await reported.get()).startswith("3"):
        pass
    assert (rejections.reason(members[0]) is not None) == (sign == "none")
