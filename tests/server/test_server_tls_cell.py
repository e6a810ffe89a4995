"""A cell of three real processes with TLS, and the common clients."""

import asyncio
import re
import signal
import ssl
import subprocess
import sys
import threading
from pathlib import Path
from typing import Self

import pytest
from kazoo.client import KazooClient

from _cells import PAUSE_S, STEADY, RealCell, synod
from _certificates import authority
from _tls import TlsCell, client_context, user_files
from _waiting import PATIENCE_S, wait_for
from synod.base import LoginRequired, NotApplied, OutcomeUnknown
from synod.client import BlockingCell, connect
from synod.tools.torment import why_no_namespaces

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    return user_files(tmp_path_factory.mktemp("user"))


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    with TlsCell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        yield running


def test_clients_of_every_kind_connect(cell, user) -> None:
    """Synod's client and an unmodified kazoo can connect over TLS."""
    with BlockingCell(cell.hosts, tls=client_context(user)) as ours:
        ours.create("/ours", b"1")
        theirs = KazooClient(cell.hosts, use_ssl=True, ca=str(user.ca), certfile=str(user.cert), keyfile=str(user.key))
        theirs.start(timeout=PATIENCE_S)
        try:
            assert theirs.get("/ours")[0] == b"1"
            large = bytes(1_000_000)
            theirs.create("/large", large)
            assert ours.get("/large")[0] == large
            with theirs.Lock("/lock"):
                assert ours.children("/lock")
            measured = cell.get(0, "/metrics").decode()
            assert 'synod_plain_connections{of="clients"} 0.0' in measured
            assert re.search(r"synod_certificate_expiry_timestamp_seconds \d", measured)
        finally:
            theirs.stop()
            theirs.close()


ENDS = """
import asyncio, ssl, sys, synod
async def main():
    tls = ssl.create_default_context(cafile=sys.argv[2])
    tls.load_cert_chain(sys.argv[3], sys.argv[4])
    async with synod.connect(sys.argv[1], tls=tls) as cell:
        print(await cell.exists("/") is not None)
asyncio.run(main())
"""


def test_a_program_that_ends_has_closed_its_connection(cell, user) -> None:
    """A program that ends leaves no open connection, about which Python could warn."""
    for _ in range(3):
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", ENDS, cell.hosts, user.ca, user.cert, user.key],
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert (done.stdout, done.stderr) == ("True\n", "")


def test_any_replica_says_whether_it_can_be_stopped(cell) -> None:
    """Every replica answers `/stoppable`: followers redirect to the leader, by a name in its certificate."""
    cell.wait_settled()
    assert [cell.get(number, "/stoppable") for number in range(3)] == [b"stoppable\n"] * 3


def test_a_client_without_a_login_gets_no_data(cell, user) -> None:
    """Without a login a client only gets the advice how to get one. A certificate identifies it by its subject."""
    anonymous = ssl.create_default_context(cafile=str(user.ca))
    for ask in (lambda cell: cell.get("/"), lambda cell: cell.create("/anonymous")):
        with BlockingCell(cell.hosts, tls=anonymous) as ours, pytest.raises(LoginRequired, match="synod user add"):
            ask(ours)
    with BlockingCell(cell.hosts, tls=client_context(user)) as ours:
        assert not ours.exists("/anonymous")

    async def known() -> list:
        async with connect(cell.hosts, tls=client_context(user)) as ours:
            return await ours.who_am_i()

    assert ("x509", "CN=app,O=prod") in asyncio.run(known())


@pytest.mark.skipif(why_no_namespaces() is None, reason="tests/deploy/test_deploy_tls.py runs zkCli on four machines")
@pytest.mark.requires("zookeeper")
def test_the_java_client_connects(cell, user, tmp_path) -> None:
    """The commands of the guide for `zkCli` work as they stand, with the files of `synod certs user`."""
    (tmp_path / "ca.pem").write_bytes(user.ca.read_bytes())
    (tmp_path / "app.pem").write_bytes(user.key.read_bytes() + user.cert.read_bytes())
    guide = (Path(__file__).parents[2] / "docs" / "guide" / "zookeeper.md").read_text()
    [commands] = re.findall(r"^```sh\n([^`]*zkCli.sh -server [^`]*)\n```", guide, flags=re.MULTILINE)
    commands = re.sub(r"(?<=-server )\S+", cell.hosts, commands)
    done = subprocess.run(
        ["sh", "-c", f"{commands} create /java x"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert "Created /java" in done.stdout + done.stderr, done.stdout + done.stderr


def renew(cell: TlsCell, signer: str, *trusted: str) -> None:
    """Give all replicas new certificates while they run."""
    for number in range(3):
        before = cell.whole_output(number).count("a new certificate is in use")
        cell.certify(number + 1, signer=signer).ca.write_text("".join(authority(name).cert for name in trusted))
        cell.processes.running[number].send_signal(signal.SIGHUP)
        wait_for(
            lambda n=number, b=before: cell.whole_output(n).count("a new certificate is in use") > b,
            "a new certificate",
        )


def test_a_cell_changes_its_authority_under_load(cell, user) -> None:
    """The authority can be replaced under load by trusting both for a while. Open connections and the leader stay."""
    leader = cell.wait_settled()
    with Writer(cell.hosts, client_context(user)) as writer:
        for signer, trusted in (
            ("ca", ("ca", "next")),
            ("next", ("ca", "next")),
            ("ca", ("ca", "next")),
            ("ca", ("ca",)),
        ):
            renew(cell, signer, *trusted)
            writer.goes_on()
        assert writer.unknown == 0
    assert cell.wait_settled() == leader
    wait_for(lambda: all(peer["connected"] for peer in cell.status(leader)["peers"]), "peers that are connected")


class Writer:
    """Writes continuously, over TLS or in plain text, and counts the writes."""

    def __init__(self, hosts: str, tls) -> None:
        self.written = self.unknown = 0
        self._client = BlockingCell(hosts, tls=tls)
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        with self._client as client:
            while not self._ends.is_set():
                try:
                    client.create("/written-", b"", sequential=True)
                    self.written += 1
                    self._ends.wait(PAUSE_S)
                except OutcomeUnknown:
                    self.unknown += 1
                except NotApplied:
                    pass

    def goes_on(self) -> None:
        before = self.written
        wait_for(lambda: self.written > before + 2, "writes that go on")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()


def plain(cell: TlsCell, of: str) -> list[int]:
    """The number of plain-text connections of each replica that uses TLS."""
    return [status["tls"][f"plain_{of}"] for n in range(3) if (status := cell.status(n))["tls"] is not None]


class CellInPlainText(TlsCell):
    """A cell whose replicas have no certificates until `use_tls`."""

    def format(self) -> None:
        RealCell.format(self)


def test_a_cell_changes_to_tls_and_back_without_stopping(tmp_path, user) -> None:
    """A cell can switch to TLS and back, one replica at a time, while clients write in plain text and over TLS."""
    with CellInPlainText(tmp_path / "cell", settings=STEADY) as cell:

        def restart_all(*lines: str, tls: bool) -> None:
            for number in range(3):
                if tls:
                    cell.use_tls(number + 1, *lines)
                else:
                    cell.set_top(number + 1)
                cell.processes.running[number].send_signal(signal.SIGTERM)
                cell.processes.running[number].wait(PATIENCE_S)
                cell.processes.start(number)
                cell.wait_settled()
                writer.goes_on()

        def reload_all(*lines: str, accepted: str) -> None:
            for number in range(3):
                cell.use_tls(number + 1, *lines)
                cell.processes.running[number].send_signal(signal.SIGHUP)
                wait_for(
                    lambda n=number: f"plaintext is now accepted from: {accepted}" in cell.whole_output(n),
                    "a config read anew",
                )

        cell.wait_settled()
        with Writer(cell.hosts, None) as writer:
            restart_all('accept_plain = ["peers", "clients"]\n', tls=True)
            assert plain(cell, "peers") == [0, 0, 0]
            assert sum(plain(cell, "clients")) == 1
        with Writer(cell.hosts, client_context(user)) as writer:
            reload_all(accepted="nothing")
            assert synod("ls", "/", "--cell", cell.hosts, "--timeout", "1").returncode == 3
            writer.goes_on()
            reload_all('accept_plain = ["peers", "clients"]\n', accepted="peers and clients")
        with Writer(cell.hosts, None) as writer:
            restart_all(tls=False)
            assert plain(cell, "peers") == []
