"""Users, with their tokens and rights. Only `synod user` needs TLS, so the sample keeps no certificate."""

import re
import tarfile
import tomllib
from pathlib import Path

from kazoo.exceptions import KazooException

from _waiting import wait_for
from stored.clients import connected
from stored.replicas import Replicas
from stored.sample import Kind

WRITER = """
from synod.client import ACL, BlockingCell

with BlockingCell() as cell:
    cell.create("/shop", b"open")
    cell.create("/other", b"open")
    cell.create("/private", b"of app", acl=[ACL(31, "auth", "")])
"""


def install_replica(sample):
    """Create a cell with its own CA in the scratch folder. Return the config of its replica, and the operator's login."""
    bundle = sample.scratch / "bundle"
    sample.synod("init", bundle, "127.0.0.1", "--client-port", sample.free_port())
    with tarfile.open(bundle / "127.0.0.1.tar") as archive:
        archive.extractall(sample.scratch, filter="data")
    config = sample.scratch / "replica.toml"
    config.write_text(re.sub(r"data_dir = .*", f'data_dir = "{Path("users/1").absolute()}"', config.read_text()))
    return config, str(bundle / "admin" / "client.toml")


def abilities(hosts, login):
    """Return what a login may do, each in a session of its own."""

    def may(work):
        try:
            with connected(hosts) as client:
                client.add_auth("digest", login)  # `start` may miss a refusal, and wait until its timeout
                work(client)
        except KazooException:
            return False
        return True

    works = {
        "read": lambda client: client.get("/shop"),
        "write": lambda client: client.set("/shop", b"changed"),
        "read elsewhere": lambda client: client.get("/other"),
        "read private": lambda client: client.get("/private"),
    }
    return [name for name, work in works.items() if may(work)]


class Users(Kind):
    """A user with a renewed token, a removed user, and since 0.3.0 users with limits."""

    since = "0.2.0"

    def write(self, sample):
        config, operator = install_replica(sample)
        sample.record("cell_id", tomllib.loads(config.read_text())["cell_id"])
        sample.synod("format", config)
        ports = [f"--set=listen.{name}=127.0.0.1:{sample.free_port()}" for name in ("peer", "http")]
        logins = {}

        def issue(label, command, name, *options):
            file = sample.scratch / f"{label}.toml"
            sample.synod("user", command, name, "--out", file, *options, SYNOD_CONFIG=operator)
            logins[label] = f"{name}:{tomllib.loads(file.read_text())['token']}"
            return str(file)

        with sample.process("replica", "-m", "synod", "serve", config, *ports):
            wait_for(lambda: "serves clients" in (sample.scratch / "replica.out").read_text(), "the replica")
            sample.python("-c", WRITER, SYNOD_CONFIG=issue("revoked", "add", "app"))
            issue("previous", "renew", "app")
            issue("current", "renew", "app")
            issue("removed", "add", "gone")
            sample.synod("user", "remove", "gone", SYNOD_CONFIG=operator)
            if sample.is_since("0.3.0"):
                issue("reader", "add", "reader", "--read-only")
                issue("confined", "add", "confined", "--below", "/shop")
        sample.record("logins", logins)

    def check(self, sample):
        everything = ["read", "write", "read elsewhere", "read private"]
        expected = {"revoked": [], "previous": everything, "current": everything, "removed": []}
        if sample.is_since("0.3.0"):
            expected |= {"reader": ["read", "read elsewhere"], "confined": ["read", "write"]}
        with Replicas(sample, "users", settings="auth.required = true", cell_id=sample.recorded("cell_id")) as cell:
            cell.start()
            found = {label: abilities(cell.hosts, login) for label, login in sample.recorded("logins").items()}
        assert found == expected, found
