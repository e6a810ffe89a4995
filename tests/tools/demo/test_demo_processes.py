"""The processes of the demo: their environment, and the kill of the leader."""

import json
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from _statuses import status_with
from synod.tools.demo._processes import Process, Replicas


@contextmanager
def status_of(id_: int, roles: list[str]) -> Iterator[str]:
    """Return a status with the next of these roles; the last one is repeated."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            said = json.dumps(status_with(id=id_, role=roles.pop(0) if len(roles) > 1 else roles[0])).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(said)))
            self.end_headers()
            self.wfile.write(said)

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


def test_the_leader_is_killed_as_soon_as_there_is_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """During an election there is no leader, which must not end the demo."""
    for name in ("http_proxy", "HTTP_PROXY"):  # must not be used for replicas
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    victims = [subprocess.Popen(["sleep", "600"]) for _ in range(2)]
    try:
        with status_of(1, ["follower"]) as one, status_of(2, ["follower", "candidate", "leader"]) as two:
            replicas = object.__new__(Replicas)
            replicas.urls = [one, two]
            replicas._pids = {id_: victim.pid for id_, victim in enumerate(victims, 1)}
            assert replicas.kill_leader() == "replica 2, the leader"
        assert victims[1].wait(timeout=30) == -signal.SIGKILL
        assert victims[0].poll() is None
    finally:
        for victim in victims:
            victim.kill()
            victim.wait()


def test_the_processes_ignore_a_configured_proxy(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """They connect only to each other, on this machine."""
    for name in ("http_proxy", "HTTPS_PROXY", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    script = "import json, os; print(json.dumps({'proxies': [name for name in os.environ if 'proxy' in name.lower()]}))"
    process = Process(["-c", script], tmp_path / "log")
    assert process.greeting() == {"proxies": []}
    process.wait()
