"""Fill a ZooKeeper server with every kind of znode and transaction, and record what it reports.

Run this module to write the directory that the tests without a JVM read:

    PYTHONPATH=.:tests .venv/bin/python tests/tools/zookeeper/zookeeper_data.py
"""

import json
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

from _peers import JVM, SynodCell, ZooKeeper
from _waiting import wait_for
from interop import interop_wire as w
from interop.interop_wire import Reader, Wire
from synod.tools.cli._app import app

WRITTEN = Path(__file__).with_name("written")

OPTIONS = (
    *JVM,
    "-Dzookeeper.extendedTypesEnabled=true",
    "-Dznode.container.checkIntervalMs=100",
    f"-Dzookeeper.DigestAuthenticationProvider.superDigest={w.SUPER}",
)
SETTINGS = {
    "snapCount": 60,
    "preAllocSize": 1,
    "maxSessionTimeout": 600_000,
    "authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
}
SASL = ("sasl:kafka", "digest:kafka:bm90IGEgcmVhbCBoYXNoIGF0IGFsbA==")
"""An identity in the data that synod lacks, and its replacement."""

EPHEMERAL, SEQUENTIAL, CONTAINER, TTL = 1, 2, 4, 5
DAY_MS = 86_400_000


def super_user(port: int, seen: int = 0) -> Wire:
    """Open a session that passes every ACL, and that outlasts a test."""
    wire = Wire(port, timeout_ms=600_000, seen=seen)
    assert wire.ask(w.AUTH, w.auth("digest", "super:secret"), -4).err == 0
    return wire


def done(wire: Wire, op: int, body: bytes) -> Reader:
    reply = wire.ask(op, body)
    assert reply.err == 0, (op, body)
    return Reader(reply.body)


def fill(wire: Wire, port: int, top: str) -> None:
    """Write below `top`. The session of `wire` owns ephemeral znodes afterward."""
    for path in ("", "/queue", "/drained", "/locks", "/busy", "/名字"):
        done(wire, w.CREATE, w.create(top + path, path.encode()))
    done(wire, w.CREATE2, w.create(f"{top}/null", None))
    done(wire, w.SET, w.set_data("/", top.encode()))
    for _ in range(3):
        done(wire, w.CREATE, w.create(f"{top}/queue/n-", b"item", SEQUENTIAL))
        done(wire, w.DELETE, w.versioned(done(wire, w.CREATE, w.create(f"{top}/drained/n-", b"", SEQUENTIAL)).text()))
        done(wire, w.SET, w.set_data(f"{top}/queue", b"changed"))
    done(
        wire,
        w.CREATE,
        w.create(f"{top}/secret", b"s", entries=[(31, "digest", "app:aGFzaA=="), (1, "ip", "10.0.0.0/8")]),
    )
    done(wire, w.CREATE, w.create(f"{top}/kerberos"))
    done(wire, w.SET_ACL, w.set_acl(f"{top}/kerberos", [(31, "sasl", "kafka"), (1, "world", "anyone")]))
    done(wire, w.CREATE_TTL, w.create_ttl(f"{top}/ttl", b"t", TTL, DAY_MS))
    for name in ("container", "emptied"):
        done(wire, w.CREATE_CONTAINER, w.create(f"{top}/{name}", b"", CONTAINER))
        done(wire, w.CREATE, w.create(f"{top}/{name}/child"))
    done(wire, w.DELETE, w.versioned(f"{top}/emptied/child"))
    wait_for(lambda: wire.ask(w.EXISTS, w.read(f"{top}/emptied")).err != 0)

    done(wire, w.CREATE, w.create(f"/zookeeper/quota{top}"))
    done(wire, w.CREATE, w.create(f"/zookeeper/quota{top}/zookeeper_limits", b"count=-1,bytes=-1=;countHardLimit=900"))
    done(wire, w.CREATE, w.create(f"/zookeeper/quota{top}/zookeeper_stats", b"count=0,bytes=0"))

    steps = [(w.CREATE, w.create(f"{top}/multi")), (w.CREATE, w.create(f"{top}/multi/n-", b"", SEQUENTIAL))]
    steps += [(w.CHECK, w.versioned(f"{top}/multi", 0)), (w.SET, w.set_data(f"{top}/multi", b"m"))]
    done(wire, w.MULTI, w.multi(*steps, (w.DELETE, w.versioned(f"{top}/queue/n-0000000000"))))
    wire.ask(w.MULTI, w.multi((w.CREATE, w.create(f"{top}/undone")), (w.DELETE, w.versioned(f"{top}/missing"))))
    assert wire.ask(w.CREATE, w.create(top)).err != 0

    other = Wire(port, timeout_ms=600_000)
    for owner in (other, wire):
        done(owner, w.CREATE, w.create(f"{top}/locks/lock-", b"", EPHEMERAL | SEQUENTIAL))
    other.ask(w.CLOSE)
    other.drop()

    # Without waiting for the replies, so that ZooKeeper changes the tree while it writes snapshots.
    burst = []
    for turn in range(12):
        path = f"{top}/busy/{turn % 3}"
        burst += [(w.DELETE, w.versioned(f"{path}/child")), (w.DELETE, w.versioned(path))]
        burst += [(w.CREATE, w.create(path, b"", entries=[(31, "digest", f"user{turn}:aGFzaA==")]))]
        burst += [(w.CREATE, w.create(f"{path}/child")), (w.SET, w.set_data(path, b"%d" % turn))]
    for op, body in burst:
        wire.send(op, body)
    for _ in burst:
        wire.receive()


def next_numbers(wire: Wire, tops: list[str]) -> dict[str, int]:
    """Take a sequence number below some znodes."""
    numbers = {}
    for parent in ("", *(top + name for top in tops for name in ("/queue", "/drained", "/locks", "/multi", "/null"))):
        path = done(wire, w.CREATE, w.create(f"{parent}/probe-", b"", SEQUENTIAL)).text()
        done(wire, w.DELETE, w.versioned(path))
        numbers[parent or "/"] = int(path[-10:])
    return numbers


def listing(wire: Wire) -> dict[str, dict[str, Any]]:
    """Read the value, the stat and the ACL of every znode but the one that lists the servers."""
    found = {}
    waiting = ["/"]
    while waiting:
        path = waiting.pop()
        reply = done(wire, w.GET, w.read(path))
        value, stat = reply.text(), reply.stat()
        acl = [
            f"{scheme.decode()}:{id_.decode()} {mask}"
            for mask, scheme, id_ in done(wire, w.GET_ACL, w.text(path)).acl()
        ]
        found[path] = {"value": None if value is None else value.decode(), "acl": acl, **stat}
        waiting += [f"{path.rstrip('/')}/{name.decode()}" for name in done(wire, w.CHILDREN, w.read(path)).texts()]
    del found["/zookeeper/config"]
    return dict(sorted(found.items()))


def after_the_move(reported: dict[str, dict[str, Any]], zxid: int) -> dict[str, dict[str, Any]]:
    """What ZooKeeper would report if its sessions had ended at `zxid`, with the replacement for SASL."""
    expected = {path: dict(znode) for path, znode in reported.items() if not znode["ephemeral_owner"]}
    for path in reported.keys() - expected.keys():
        parent = expected[path.rpartition("/")[0]]
        parent |= {"cversion": parent["cversion"] + 1, "children": parent["children"] - 1, "pzxid": zxid}
        usage = expected[f"/zookeeper/quota/{path.split('/')[1]}/zookeeper_stats"]
        usage["value"] = re.sub(r"(?<=count=)\d+", lambda count: str(int(count[0]) - 1), usage["value"])
    for znode in expected.values():
        znode["acl"] = [entry.replace(*SASL) for entry in znode["acl"]]
    return expected


def stop(zookeeper: ZooKeeper) -> None:
    """Kill the servers, and delete the snapshots that this has interrupted, as the import would advise."""
    zookeeper.processes.stop()
    for path in zookeeper.directory.glob("*/data/version-2/snapshot.*"):
        if not path.suffix.endswith("gz") and not path.read_bytes().endswith(w.text("/")):
            path.unlink()


def synod(*words: object) -> None:
    """Run a command in this process. It raises the error that the command reports."""
    try:
        app([str(word) for word in words], standalone_mode=False)
    except SystemExit as ended:
        raise (ended.__context__ or ended) from None


class RestoredCell(SynodCell):
    """A cell of one replica that begins from a backup."""

    def __init__(self, directory: Path, backup: Path) -> None:
        super().__init__(directory, 1, settings={"auth.operators": f'["digest:{w.SUPER}"]'})
        self.backup = backup

    def format(self) -> None:
        super().format()
        shutil.rmtree(self.directory / "replica-1")
        synod("restore", self.backup, self.directory / "replica-1.toml")


def main(target: Path) -> None:
    """Run an ensemble for two epochs, the second with compressed snapshots, and keep the leader's files."""
    with tempfile.TemporaryDirectory() as name:
        ensemble = ZooKeeper(Path(name), 3, jvm=OPTIONS, settings=SETTINGS)
        ensemble.each = [{"dataLogDir": f"{name}/server-{number}/log"} for number in (1, 2, 3)]
        with ensemble:
            port = ensemble.ports[ensemble.leader()]
            fill(super_user(port), port, "/first")
            stop(ensemble)
            for number, (java, *rest) in enumerate(ensemble.processes.commands):
                ensemble.processes.commands[number] = [java, "-Dzookeeper.snapshot.compression.method=gz", *rest]
                ensemble.processes.start(number)
            ensemble.wait_serving()
            leader = ensemble.leader()
            wire = super_user(ensemble.ports[leader])
            fill(wire, ensemble.ports[leader], "/second")
            numbers = next_numbers(wire, ["/first", "/second"])
            reported = {"numbers": numbers, "znodes": listing(wire), "zxid": wire.ping().zxid}
        kinds = [path.suffix == ".gz" for path in Path(name).glob(f"server-{leader + 1}/data/*/snapshot.*")]
        assert sorted(kinds) == [False] * 3 + [True] * 3, "ZooKeeper takes snapshots at random moments: run this again"
        shutil.rmtree(target, ignore_errors=True)
        for part in ("data", "log"):
            shutil.copytree(Path(name) / f"server-{leader + 1}" / part, target / part)
        (target / "reported.json").write_text(json.dumps(reported) + "\n")


if __name__ == "__main__":
    main(WRITTEN)
