"""The `--data-dir` of `synod up` without `--join`, whose later runs use the config that its first run has written."""

import contextlib
from pathlib import Path

from _waiting import wait_for
from stored.clients import connected, znodes_below
from stored.sample import Kind


@contextlib.contextmanager
def running(sample, *options):
    """Run the command, and yield a client."""
    port, output = sample.fixed_ports[0], sample.scratch / "up.out"
    with sample.process("up", "-m", "synod", "up", "--replicas=1", f"--client-port={port}", "--json", *options) as up:
        wait_for(lambda: up.poll() is not None or '"replicas"' in output.read_text(), "the cell")
        assert up.poll() is None, "the command has exited"
        with connected(f"127.0.0.1:{port}") as client:
            yield client


class LocalCell(Kind):
    """It has one replica, because the command would choose the addresses of peers outside the fixed ports."""

    since = "0.1.0"

    def write(self, sample):
        _, peer, http = (f"127.0.0.1:{port}" for port in sample.fixed_ports[:3])
        with running(sample, f"--set=listen.peer={peer}", f"--set=listen.http={http}") as client:
            client.create("/app/kept", b"value", makepath=True)
            sample.record("znodes", znodes_below(client, "/app"))
        Path("synod-data/replica-1/log").unlink()

    def check(self, sample):
        with running(sample) as client:
            sample.same("znodes", znodes_below(client, "/app"))
            client.create("/app/new")
