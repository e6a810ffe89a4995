"""Data directories of cells with several replicas: which disks may vote, and which part of a log may be used."""

import inspect
import json
import re
import shutil
import time
from unittest import mock

from _waiting import wait_for
from stored.clients import connected, znodes_below
from stored.replicas import CELL_ID, Replicas
from stored.sample import Kind


def identity_of(directory):
    from synod.core.storage import RealFileSystem, load_identity

    return load_identity(RealFileSystem(), str(directory))


def wipe(cell, number):
    shutil.rmtree(cell.directory(number))
    cell.format(number)


def write_znodes(sample, name, hosts):
    with connected(hosts) as client:
        client.create("/app/a", b"1", makepath=True)
        client.set("/app/a", b"2")
        sample.record(name, znodes_below(client, "/app"))


def check_znodes(sample, name, host):
    with connected(host) as client:
        assert znodes_below(client, "/app") == sample.recorded(name)
        client.create("/new-", sequence=True)


def check_agreed_time(hosts):
    """The replicas agree on the time, also after a release without peer protocol 2, and correct a client's clock."""
    from synod.client import BlockingCell
    from synod.client._internal import agreed_time

    def an_hour_ahead_ms():
        return int(1000 * (time.time() + 3600))

    with mock.patch.object(inspect.getmodule(agreed_time), "_machine_ms", an_hour_ahead_ms), BlockingCell(hosts):
        wait_for(lambda: abs(agreed_time.wall_ms() / 1000 - time.time()) < 60, "the agreed time")


def check_refused(cell, number):
    """Wait until a replica either asks to be replaced, or serves."""
    advice = f"synod member replace {number}"

    def outcome():
        if advice in cell.output(number):
            return "refused"
        return "serves" if cell.get(number, "/readyz") is not None else None

    assert wait_for(outcome, f"the refusal of replica {number}") == "refused"


class PeerSnapshot(Kind):
    """A snapshot from a peer, above a vote that has lost. The `boot.json` of 0.1.0 has no `floor` that would hide this vote."""

    since = "0.1.0"

    def write(self, sample):
        from synod.base import Ballot, Configuration, Entry, Member

        if sample.is_since("0.3.0"):
            from synod.core import storage
        else:
            from synod import storage

        files = storage.RealFileSystem()
        members = Configuration(CELL_ID, tuple(Member(number, f"127.0.0.{number}:7100") for number in (1, 2, 3)))

        def new_store(directory, number):
            storage.format_directory(files, directory, storage.Identity(number, 1, members))
            return storage.Store.open(files, directory, cell_id=CELL_ID, replica_id=number)

        peer, store = new_store(str(sample.scratch / "peer"), 1), new_store("peer-snapshot", 2)
        peer.snapshot_begin(9)
        peer.snapshot_write(b"state")
        peer.snapshot_commit()
        entries = [Entry(slot, Ballot(1, 1), b"lost" if slot == 8 else b"%d" % slot) for slot in range(1, 11)]
        store.append(promised=Ballot(1, 1), chosen_mark=3, entries=entries)
        store.sync()
        store.transfer_write(9, 0, peer.snapshot_read(9, 0, 1 << 20)[0])
        store.transfer_install(9, promised=Ballot(2, 2))
        store.close()

    def check(self, sample):
        from synod.base import Ballot
        from synod.core.storage import RealFileSystem, Store

        for starts in (2, 3):
            store = Store.open(RealFileSystem(), "peer-snapshot", cell_id=CELL_ID, replica_id=2)
            assert (store.boot, store.snapshot_slot, store.log_start) == (starts, 9, 9)
            assert store.recovered.promised == Ballot(2, 2)
            assert [(entry.slot, entry.value) for entry in store.recovered.entries] == [(10, b"10")]
            assert [entry for slot in range(1, 10) for entry in store.read(slot, 1 << 20, 10)] == []
            store.close()
        assert identity_of("peer-snapshot").has_log


class StoppedCell(Kind):
    """A cell of three. No replica of the release is left to tell the others that the cell exists."""

    since = "0.1.0"

    def write(self, sample):
        with Replicas(sample, "stopped", 3) as cell:
            cell.format()
            cell.start()
            write_znodes(sample, "stopped", cell.hosts)
            sample.record("origin", cell.status(1).get("origin"))

    def check(self, sample):
        from synod.base import Configuration
        from synod.core.replica import VETERANS
        from synod.core.tree import FEATURE_LEVEL
        from synod.tools.backup._file import open_backup

        def named_disks():
            if sample.synod("backup", "named.synod", "--force", "--cell", cell.hosts, code=None).returncode:
                return None
            with open_backup("named.synod") as (_, summary):
                return [member.disk for member in Configuration.decode(summary.head.configuration).members]

        with Replicas(sample, "stopped", 3) as cell:
            disks = [identity_of(cell.directory(number)).disk for number in cell.ids]
            cell.start()
            wait_for(
                lambda: {cell.status(number)["feature_level"] for number in cell.ids} == {FEATURE_LEVEL}, "the level"
            )
            wait_for(lambda: named_disks() == disks, "the names of the disks")
            origin = sample.recorded("origin") if sample.is_since("0.3.0") else f"{VETERANS:x}"
            for number in cell.ids:
                assert (cell.status(number)["origin"], cell.status(number)["generation"]) == (origin, 0)
                check_znodes(sample, "stopped", cell.host(number))
            check_agreed_time(cell.hosts)


class BlankDisk(Kind):
    """A directory of the old format that has never voted. It may be a wiped one, so it must not become a veteran."""

    since = "0.1.0"
    until = "0.2.0"

    def write(self, sample):
        with Replicas(sample, "blank", 3) as cell:
            cell.format()
            if sample.is_since("0.2.0"):  # it creates a cell only with all replicas
                cell.start()
                cell.stop(3)
                wipe(cell, 3)
            else:
                cell.start(1, 2)
            write_znodes(sample, "blank", cell.host(1))

    def check(self, sample):
        with Replicas(sample, "blank", 3) as cell:
            cell.launch(3)
            cell.start(1, 2)
            check_refused(cell, 3)
            check_znodes(sample, "blank", cell.host(1))
            assert [identity_of(cell.directory(number)).is_veteran for number in cell.ids] == [True, True, False]


def add_member(sample, cell):
    """Add replica 2 to a cell of one, with the config that the release prints for it."""
    peer, client, http = (f"127.0.0.1:{port}" for port in sample.fixed_ports[1:4])
    printed = sample.synod("member", "add", 2, peer, "--client", client, "--http", http, "--cell", cell.hosts).stdout
    config = cell.folder / "2.toml"
    config.write_text(re.sub(r"(?m)^data_dir = .*", 'data_dir = "2"', printed))
    sample.synod("format", config)
    cell.enter_context(sample.process(f"{cell.folder}-2", "-m", "synod", "serve", config))
    if sample.is_since("0.2.0"):
        promote(sample, cell)
    else:  # it refuses a second voter beside a single one, so the check promotes the learner
        wait_for(lambda: list(cell.directory(2).glob("*.seg")), "the learner's log")


def promote(sample, cell):
    words = ("member", "promote", 2, "--cell", cell.hosts)
    wait_for(lambda: sample.synod(*words, code=None).returncode == 0, "the promotion")


class GrownCell(Kind):
    """A cell whose log has changes of members, and the config and the directory of a replica that has joined it."""

    since = "0.1.0"

    def write(self, sample):
        with Replicas(sample, "grown", has_peers=True) as cell:
            cell.format()
            cell.start()
            add_member(sample, cell)
            sample.synod("member", "add", 3, f"127.0.0.1:{sample.fixed_ports[4]}", "--observer", "--cell", cell.hosts)
            write_znodes(sample, "grown", cell.hosts)

    def check(self, sample):
        with Replicas(sample, "grown", has_peers=True) as cell:
            cell.enter_context(sample.process("grown-2", "-m", "synod", "serve", "grown/2.toml"))
            cell.start()
            if not sample.is_since("0.2.0"):
                promote(sample, cell)
            check_znodes(sample, "grown", cell.hosts)
            check_znodes(sample, "grown", f"127.0.0.1:{sample.fixed_ports[2]}")
            listed = json.loads(sample.synod("member", "list", "--json", "--cell", cell.hosts).stdout)
            first, second, *_, third = (f"127.0.0.1:{port}" for port in sample.fixed_ports[:5])
            members = [(member["id"], member["role"], member["address"]) for member in listed["members"]]
            assert members == [(1, "voter", first), (2, "voter", second), (3, "observer", third)], members


class RefusedDisk(Kind):
    """The wiped disk of the only initial voter, which a later member has refused. Alone, it must not create a second cell."""

    since = "0.2.0"
    until = "0.2.0"

    def write(self, sample):
        with Replicas(sample, "refused", has_peers=True) as cell:
            cell.format()
            cell.start()
            add_member(sample, cell)
            write_znodes(sample, "refused", cell.hosts)
            cell.stop(1)
            wipe(cell, 1)
            config = cell.config(1)
            config.write_text(config.read_text().replace("first_wait_ms = 0", "first_wait_ms = 60000"))
            cell.launch(1)
            wait_for(lambda: "synod member replace 1" in cell.output(1), "the refusal")
            wait_for(lambda: list(cell.directory(1).glob("*.seg")), "the record of the refusal")
        shutil.rmtree(cell.directory(2))

    def check(self, sample):
        with Replicas(sample, "refused", has_peers=True) as cell:
            cell.launch(1)
            check_refused(cell, 1)
