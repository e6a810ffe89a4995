"""The deployment files: their commands exist, and their config is valid."""

import asyncio
import json
import logging
import re
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from bench.peers import free_ports

from _cells import Replica, config_document, sentence, synod, write_config
from _certificates import authority, replica_files
from _tls import serving
from _waiting import wait_for
from synod.certs import Request, issue
from synod.server._logging import NOTE, JsonLines

DEPLOY = Path(__file__).parents[3] / "deploy"


def test_the_commands_in_the_deployment_files_exist():
    """They are in the container's entry point and in the hook that runs before a pod stops."""
    container = (DEPLOY / "Containerfile").read_text()
    (started,) = re.findall(r"^CMD (\[.*\])$", container, re.MULTILINE)
    assert json.loads(started) == ["serve", "/etc/synod/replica.toml", "--format"]
    assert "--format" in synod("serve", "-h").stdout
    assert "--wait" in synod("stoppable", "-h").stdout


@pytest.mark.slow
def test_a_replica_formats_an_empty_volume_and_can_be_stopped(tmp_path):
    """The next start uses the existing data. The replica logs JSON, and `synod stoppable` works."""
    with Replica(tmp_path, None, "log=json") as running:
        config = str(tmp_path / "replica.toml")
        assert synod("stoppable", config).stdout == "stoppable: no other voter needs it\n"
        line = json.loads(
            wait_for(lambda: [x for x in running.output().splitlines() if "serves clients" in x], "a line")[0]
        )
        assert (line["replica"], line["level"]) == (1, "info")
    assert "does not respond" in synod("stoppable", config).stdout


async def test_a_running_replica_that_cannot_be_reached_is_not_stoppable(tmp_path):
    """From another network namespace, the replica's port refuses connections although the replica votes."""
    config = tmp_path / "replica.toml"
    async with serving(tmp_path, alone=True):
        document = config_document(tmp_path)
        document["listen"] = {**document["listen"], "http": f"127.0.0.1:{free_ports(1)[0]}"}
        write_config(config, document)
        refused = await asyncio.to_thread(synod, "stoppable", str(config))
    assert refused.returncode == 1
    assert "its data directory is in use" in sentence(refused.stderr)
    assert (await asyncio.to_thread(synod, "stoppable", str(config))).returncode == 0


async def test_stoppable_connects_as_clients_do(tmp_path, monkeypatch):
    """It ignores proxies, and accepts a CA file with only an intermediate authority. Otherwise each pod waits in vain."""
    issuing = issue(Request("issuing", "prod", "ca"), signer=authority("ca"))
    monkeypatch.setattr("_certificates.authority", lambda _: issuing)
    files = replica_files(tmp_path / "own", signer="issuing")
    tls = {"ca": str(files.ca), "cert": str(files.cert), "key": str(files.key)}
    monkeypatch.undo()
    proxies = dict.fromkeys(("http_proxy", "https_proxy"), f"http://127.0.0.1:{free_ports(1)[0]}") | {"no_proxy": ""}
    async with serving(tmp_path, alone=True, tls=tls):
        done = await asyncio.to_thread(synod, "stoppable", str(tmp_path / "replica.toml"), environment=proxies)
    assert done.stdout == "stoppable: no other voter needs it\n", done.stderr


def test_no_replica_is_stoppable_just_after_the_leader_died(tmp_path):
    """The replica names a leader that refuses connections, so a second replica must not stop now."""
    port, gone = free_ports(2)

    class Follower(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(307)
            self.send_header("Location", f"http://127.0.0.1:{gone}/stoppable?id=1")
            self.end_headers()

        def log_message(self, *_):
            pass

    document = config_document(tmp_path)
    document["listen"] = {**document["listen"], "http": f"127.0.0.1:{port}"}
    config = write_config(tmp_path / "replica.toml", document)
    with HTTPServer(("127.0.0.1", port), Follower) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            refused = synod("stoppable", str(config))
        finally:
            server.shutdown()
            thread.join()
    assert refused.returncode == 1
    assert "Do not stop this replica yet" in sentence(refused.stderr)


def test_each_log_record_is_one_line_of_json():
    """This holds for notes, errors with a traceback, and texts with line breaks."""
    lines = JsonLines(3)

    def line(message: str, *arguments: object, error: object = None) -> dict:
        record = logging.LogRecord("synod.server", logging.INFO, "", 0, message, arguments, error)
        text = lines.format(record)
        assert "\n" not in text
        return json.loads(text)

    assert line(NOTE, "election", "replica 3 leads")["kind"] == "election"
    assert line("two\nlines %d", 7)["text"] == "two\nlines 7"
    try:
        raise ValueError("x")
    except ValueError:
        assert "ValueError: x" in line("a bug", error=sys.exc_info())["error"]


def test_a_volume_with_data_is_not_formatted(tmp_path):
    """Its data is kept."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "photos").write_text("mine")
    made = synod("format", "--new-cell")
    assert made.returncode == 0
    config = tmp_path / "replica.toml"
    config.write_text(
        f'id = 1\ncell_id = "{made.stdout.strip()}"\ndata_dir = "data"\n'
        'listen = { client = "127.0.0.1:1", peer = "127.0.0.1:2" }\n[[peers]]\nid = 1\naddress = "127.0.0.1:2"\n'
    )
    refused = synod("serve", str(config), "--format")
    assert refused.returncode == 2
    assert "not formatted" in sentence(refused.stderr)
    assert (tmp_path / "data" / "photos").read_text() == "mine"
