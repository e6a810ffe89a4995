"""Move from a running ZooKeeper to a cell and back, as docs/guide/zookeeper.md describes."""

import contextlib
import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import zookeeper_data as data
from zookeeper_data import RestoredCell, synod

from _docs import example, page
from _peers import CLICKHOUSE, JVM, Processes, ZooKeeper, free_ports, nudge
from _waiting import wait_for
from interop import interop_wire as w
from synod.base import UserError
from synod.tools.backup._file import Damaged

pytestmark = [pytest.mark.slow, pytest.mark.requires("zookeeper")]

PATIENCE_S = 120.0


def run_example(name: str, directory: Path, zxid: int) -> None:
    commands = example(page("guide/zookeeper"), name)
    subprocess.run(["sh", "-ec", f"ZXID={zxid}\n{commands}"], cwd=directory, check=True)


def test_a_cell_reports_what_zookeeper_reported(tmp_path: Path) -> None:
    """Values, stats, ACLs and sequence numbers are equal, and a client of ZooKeeper can connect with its last zxid."""
    backup = tmp_path / "imported.synod"
    command = ("import", tmp_path / "zookeeper/server-1/data", backup, "--map-acl", *data.SASL)
    with ZooKeeper(tmp_path / "zookeeper", 1, jvm=data.OPTIONS, settings=data.SETTINGS) as zookeeper:
        wire = data.super_user(zookeeper.ports[0])
        with contextlib.closing(wire.socket):
            data.fill(wire, zookeeper.ports[0], "/app")
            numbers = data.next_numbers(wire, ["/app"])
            reported, seen = data.listing(wire), wire.ping().zxid

            def is_seen_running() -> bool:
                """After the write that starts a snapshot, no log is open until the next write."""
                assert wire.ask(*w.BARRIER).err != 0
                try:
                    synod(*command, "--force")
                except (UserError, Damaged) as refusal:
                    return "ZooKeeper is still running" in str(refusal)
                return False

            wait_for(is_seen_running)
            data.stop(zookeeper)
    synod(*command, "--force")

    with RestoredCell(tmp_path / "cell", backup) as cell:
        wire = data.super_user(cell.ports[0], seen)
        with contextlib.closing(wire.socket):
            found = data.listing(wire)
            assert data.next_numbers(wire, ["/app"]) == {path: number + 1 for path, number in numbers.items()}
            token = data.done(wire, w.EXISTS, w.read("/app/locks")).stat()["pzxid"]
    ended = found["/app/locks"]["pzxid"]
    assert found == data.after_the_move(reported, ended)
    assert seen < ended < token


class ClickHouse:
    """A server on loopback, with two replicas of one table: `a` and `b`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.port, self.exchange_port, self.native_port = free_ports(3)
        self.zookeeper_port = 0
        self.batches = 0
        self.processes = Processes(directory)
        self.processes.add([CLICKHOUSE, f"--config-file={directory}/config.xml"])

    @contextlib.contextmanager
    def running(self, zookeeper_port: int) -> Iterator[None]:
        self.zookeeper_port = zookeeper_port
        (self.directory / "config.xml").write_text(f"""<yandex>
            <logger><level>warning</level><console>1</console></logger>
            <listen_host>127.0.0.1</listen_host><http_port>{self.port}</http_port><tcp_port>{self.native_port}</tcp_port>
            <interserver_http_host>127.0.0.1</interserver_http_host>
            <interserver_http_port>{self.exchange_port}</interserver_http_port>
            <path>{self.directory}/data/</path><mark_cache_size>1000000</mark_cache_size>
            <keep_alive_timeout>1</keep_alive_timeout>
            <users><default><password/><networks><ip>127.0.0.1</ip></networks>
                <profile>default</profile><quota>default</quota></default></users>
            <profiles><default><background_pool_size>4</background_pool_size></default></profiles>
            <quotas><default/></quotas>
            <zookeeper><node><host>127.0.0.1</host><port>{zookeeper_port}</port></node></zookeeper>
        </yandex>""")
        self.processes.start(0)
        try:
            self.query("SELECT 1")
            yield
            self.processes.running[0].terminate()
            self.processes.running[0].wait(PATIENCE_S)
        except BaseException:
            print(self.processes.output(0))
            raise
        finally:
            self.processes.stop()

    def query(self, text: str) -> str:
        """Repeat a query until it succeeds. That is safe for an insert too, since ClickHouse deduplicates it."""
        responses = []

        def succeeds() -> bool:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            try:
                with opener.open(f"http://127.0.0.1:{self.port}/", text.encode(), PATIENCE_S) as response:
                    responses.append(response.read().decode().strip())
            except urllib.error.HTTPError as refusal:
                with refusal:
                    print(refusal.read())
                nudge(self.zookeeper_port)
            except OSError:
                assert self.processes.running[0].poll() is None
            return bool(responses)

        wait_for(succeeds, patience_s=PATIENCE_S)
        return responses[0]

    def wait_for(self, text: str, expected: str) -> None:
        wait_for(lambda: self.query(text) == expected, patience_s=PATIENCE_S)

    def insert(self, batch: int) -> None:
        rows = ", ".join(f"('2024-05-01', {batch * 100 + row})" for row in range(100))
        self.query(f"INSERT INTO {'ab'[batch % 2]} VALUES {rows}")

    def insert_and_merge(self) -> None:
        """Insert new batches and repeat the first one. Check the rows, and wait until only the merged part is left.

        With the old parts gone, ClickHouse would acknowledge and drop an insert that got a block number again.
        """
        for batch in (*range(self.batches, self.batches + 4), 0):
            self.insert(batch)
        self.batches += 4
        rows = self.batches * 100
        for table in "ab":
            self.wait_for(f"SELECT count(), uniqExact(n), max(n) FROM {table}", f"{rows}\t{rows}\t{rows - 1}")

        def is_merged() -> bool:
            self.query("OPTIMIZE TABLE a")
            return self.query("SELECT count(), min(rows) FROM system.parts") == f"2\t{rows}"

        wait_for(is_merged, patience_s=PATIENCE_S)


@pytest.mark.requires("clickhouse")
def test_clickhouse_continues_on_a_cell_and_on_zookeeper_again(tmp_path: Path, capsys) -> None:
    """No row is lost or duplicated in either replica, and the way back keeps zxids rising."""
    clickhouse = ClickHouse(tmp_path / "clickhouse")
    imported, backup = tmp_path / "imported.synod", tmp_path / "backup.synod"
    files = tmp_path / "zookeeper/server-1/data/version-2"
    with ZooKeeper(tmp_path / "zookeeper", 1, jvm=JVM, settings={"preAllocSize": 64}) as zookeeper:
        with clickhouse.running(zookeeper.ports[0]):
            for table in "ab":
                clickhouse.query(
                    f"CREATE TABLE IF NOT EXISTS {table} (day Date, n UInt32) "
                    f"ENGINE = ReplicatedMergeTree('/clickhouse/events', '{table}') PARTITION BY toYYYYMM(day) ORDER BY n "
                    "SETTINGS old_parts_lifetime = 0, cleanup_delay_period = 1, cleanup_delay_period_random_add = 0"
                )
            clickhouse.insert_and_merge()
        zookeeper.processes.stop()
        synod("import", files.parent, imported)

        with RestoredCell(tmp_path / "cell", imported) as cell:
            with clickhouse.running(cell.ports[0]):
                clickhouse.insert_and_merge()
            capsys.readouterr()
            synod("backup", "--cell", cell.hosts, "--json", backup)
        zxid = json.loads(capsys.readouterr().out)["zxid"]

        for path in files.iterdir():  # what remains is what the first start of a server writes
            if path.name != "snapshot.0":
                path.unlink()
        run_example("standalone", files.parent, zxid)
        zookeeper.processes.start(0)
        zookeeper.wait_serving()
        synod("restore", backup, "--cell", zookeeper.hosts, "--timeout", PATIENCE_S)
        assert "fencing tokens" not in capsys.readouterr().err
        with clickhouse.running(zookeeper.ports[0]):
            clickhouse.insert_and_merge()


@pytest.mark.thorough
def test_an_empty_ensemble_continues_above_a_zxid(tmp_path: Path) -> None:
    """The manual's commands for the way back keep fencing tokens rising."""
    zxid = 230_000_000_000_000
    for number in (1, 2, 3):
        (directory := tmp_path / f"server-{number}/data").mkdir(parents=True)
        run_example("ensemble", directory, zxid)
    with ZooKeeper(tmp_path, 3, jvm=JVM) as ensemble:
        wire = w.Wire(ensemble.ports[0], timeout_ms=40_000)
        with contextlib.closing(wire.socket):
            assert wire.ask(w.CREATE, w.create("/first")).zxid > zxid
