"""The examples in the guides to `synod.Service` run when they are pasted."""

import json
import os
import re
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest
from bench.peers import free_ports
from starlette.testclient import TestClient

import synod
from _docs import example, page, printed, rows
from _forks import started
from synod.framework.http.asgi import _problems

KEYS = page("guide/keys")
CALLING = page("guide/calling-services")
STORE = example(page("guide/state"), "state-store")
LIBRARY = example(page("guide/tables"), "library")


def run(code, directory, environment=None):
    """Run an example as a script. A warning fails it."""
    (directory / "example.py").write_text(code)
    environment = {"PYTHONWARNINGS": "error", **(environment or os.environ)}
    command = [sys.executable, "example.py"]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.slow
def test_the_example_of_state_runs_with_the_command_below_it(tmp_path):
    """Two instances, and an answer that continues from one request to the next, at each of them."""
    (tmp_path / "store.py").write_text(STORE)
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "synod", "run", "store:app", "--instances", "2", "--port", str(port)]
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    with started(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE) as running:
        try:
            assert running.stdout.readline().startswith(b"2 instances at")
            for stock in (1, 2, 3):
                asked = urllib.request.Request(f"http://127.0.0.1:{port}/items/sku-17?count=1", method="POST")
                with urllib.request.urlopen(asked, timeout=30) as answer:
                    assert json.load(answer) == {"stock": stock}
            with ThreadPoolExecutor(4) as pool:
                url = f"http://127.0.0.1:{port}/items/sku-17?count=1"
                assert set(pool.map(lambda _: httpx2.post(url, timeout=30).status_code, range(12))) == {200}
            for _ in range(8):  # each is a new connection, which either instance may take
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/items/sku-17", timeout=30) as answer:
                    assert json.load(answer) == {"stock": 15}
        finally:
            running.terminate()


@pytest.mark.slow
def test_the_caller_reaches_the_service_that_its_section_starts(tmp_path):
    """The client finds the instances only in a shared cell, so the section must name one."""
    section = CALLING.partition("## Call a service from Python\n")[2].partition("\n## ")[0]
    assert "export SYNOD_CELL=" in section
    client = example(section, "transport")
    (tmp_path / "library.py").write_text(LIBRARY)
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "synod", "run", "library:app", "--port", str(port)]
    with synod.local() as cell:
        environment = {**os.environ, "PYTHONUNBUFFERED": "1", "SYNOD_CELL": cell.hosts}
        with started(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE) as running:
            try:
                assert running.stdout.readline().startswith(b"1 instance")
                done = run(client, tmp_path, environment)
                assert (done.returncode, done.stdout.splitlines()) == (0, printed(client)), done.stderr
            finally:
                running.terminate()


@pytest.mark.usefixtures("synod_cell")
def test_the_marked_route_answers():
    """The example has its imports and its service."""
    exec(example(KEYS, "chat"), names := {})
    with TestClient(names["app"]) as client:
        assert client.post("/chats/7/run?words=1").text == "word 0\n"
        assert client.post("/chats/7/cancel").json() == "cancelled"


def test_the_functions_run_when_pasted(tmp_path):
    """Without a cell, in one process."""
    done = run(example(KEYS, "billing"), tmp_path)
    assert (done.returncode, done.stdout) == (0, "{'order': 'o-17', 'paid': 500}\n"), done.stderr


def test_the_answers_of_the_service_are_listed():
    """The guide has each status that a caller can get."""
    inside = {"421", "499"}  # at the internal port; and when there is no caller any more
    known = set(re.findall(r"^    (\d{3}) ", _problems.__doc__, flags=re.MULTILINE)) - inside
    assert {row[0] for row in rows(CALLING, "problems")} == known
