"""One round of the soak test: the events that a deployment meets again and again. None of them may leave anything behind."""

import contextlib
import http.client
import signal
import socket
import ssl
import subprocess
import sys
import time
import uuid

from soak_deployment import PROGRAMS, Deployment, fetch, request, retry

import synod

ROUND_S = 12
"""Minimum duration of a round."""

HELD_S = 6
"""Minimum time for which connections stay open. They must survive a garbage collection, as those of Prometheus do."""

PAGES = [f"/page/{name}" for name in ("now", "locks", "tree", "services", "jobs", "state")]


def run_round(number: int, deployment: Deployment, cell: synod.BlockingCell) -> None:
    """Let each event happen. Rounds alternate between a killed worker with a change of the leader, and a drain with reloads."""
    began = time.monotonic()
    worker, reader = deployment.started["worker"], deployment.started["reader"]
    caller, stop = deployment.started["caller"], signal.SIGKILL if number % 2 else signal.SIGTERM
    passing = deployment.start_handler("passing", stop.name)
    for program in (worker, reader, caller):
        program.stdin.write(b"go\n")
    turn_over_the_log(cell)
    call_the_service(deployment.proxy_port)
    open_and_close_sessions(deployment.hosts)
    with contextlib.ExitStack() as held:
        for ports in deployment.machines:
            monitor(deployment, ports[2], held)
            for port in ports * 3:
                knock(port, held)
        retry(lambda: subprocess.run([sys.executable, PROGRAMS / "crash.py", deployment.hosts], check=True, timeout=60))
        assert int(worker.stdout.readline()), "the worker has finished nothing"
        assert reader.stdout.readline(), "the reader has failed"
        assert caller.stdout.readline(), "the caller has failed"
        passing.communicate(timeout=60)
        assert passing.returncode == (-stop if stop == signal.SIGKILL else 0), "the passing worker has failed"
        if number % 2:
            retry(lambda: deployment.command("transfer-leader"))
        else:
            retry(lambda: deployment.command("reload", deployment.started["reloaded"].pid))
            deployment.started["proxy"].send_signal(signal.SIGHUP)
        time.sleep(max(HELD_S, began + ROUND_S - 1 - time.monotonic()))
    time.sleep(1)  # most figures are then at rest; only their lowest value in several rounds counts


def turn_over_the_log(cell):
    """Large writes fill the replicas' cache of the log within the warm-up, and cause snapshots."""
    for _ in range(120):
        retry(lambda: cell.set("/soak", bytes(60_000)))


def call_the_service(port):
    for number in range(40):
        retry(lambda: fetch(port, f"/buy/{uuid.uuid4().hex}", method="POST"))
        route = "fail" if number % 2 else "unknown"
        fetch(port, f"/{route}/{uuid.uuid4().hex}", method="POST", status=None)


def open_and_close_sessions(hosts):
    def visit():
        with synod.BlockingCell(hosts) as visitor:
            visitor.create(f"/soak/{uuid.uuid4().hex}", ephemeral=True)
            next(visitor.watch(f"/soak/{uuid.uuid4().hex}"))

    for _ in range(10):
        retry(visit)


def monitor(deployment, http_port, held):
    """Scrape a replica, probe its health and open its dashboard, on connections that stay open."""

    def get(path, **options):
        connection, _ = retry(lambda: request(http_port, path, tls=deployment.tls, **options))
        held.callback(connection.close)

    for path in ["/metrics"] * 15 + ["/healthz", "/status", "/"] * 2 + PAGES:
        get(path, headers=deployment.login)
    get("/metrics", status=401)


def knock(port, held):
    """Visit a replica's port as a TCP health check, as a client without the cell's CA, and as a client without TLS."""
    held.enter_context(socket.create_connection(("127.0.0.1", port)))
    with contextlib.suppress(OSError):
        fetch(port, "/", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    with contextlib.suppress(OSError, http.client.HTTPException):
        fetch(port, "/", status=None)
