"""Instances on two machines find each other through the cell, and speak TLS without any set-up."""

import os
import secrets
import subprocess
import sys

import pytest

from _cells import FEW_SHARDS, PATIENCE_S, SYNOD, clean_environment, wait_for, write_config

APP = """
import os
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

async def item(request):
    return JSONResponse({"machine": os.environ["MACHINE"]})

app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
"""

ASK = """
import json, sys, time, urllib.request

def machine_of(sku):
    asked = urllib.request.Request(f"http://127.0.0.1:8000/items/{sku}", method="POST")
    with urllib.request.urlopen(asked) as answer:
        return json.load(answer)["machine"]

skus, machines = map(int, sys.argv[1:])
found = []
while len(set(found)) < machines:
    time.sleep(0.1)  # between two looks
    try:
        found = [machine_of(sku) for sku in range(skus)]
    except OSError:  # there is no answer yet
        found = []
print(*found)
"""


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


@pytest.fixture
def machines():
    """Two network namespaces with a cable between them."""
    names = [f"sy{secrets.token_hex(3)}" for _ in range(2)]
    try:
        for name in names:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        ip("link", "add", "cable", "netns", names[0], "type", "veth", "peer", "name", "cable", "netns", names[1])
        for number, name in enumerate(names, 1):
            ip("-n", name, "addr", "add", f"10.88.0.{number}/24", "dev", "cable")
            ip("-n", name, "link", "set", "cable", "up")
        yield names
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "del", name], check=False)


@pytest.mark.thorough
@pytest.mark.requires("namespaces")
def test_writes_reach_their_owner_on_another_machine(tmp_path, machines):
    """Each key has one machine, whichever gets the request, and the certificates come from the cell."""
    config = write_config(
        tmp_path / "replica.toml",
        {
            "id": 1,
            "cell_id": "f5c5a01706674e0d08aadfd1684028c2",
            "data_dir": "data",
            "insecure": True,
            "listen": {"client": "10.88.0.1:2181", "peer": "10.88.0.1:7101", "http": "10.88.0.1:8101"},
            "peers": [{"id": 1, "address": "10.88.0.1:7101"}],
        },
    )
    (tmp_path / "shop.py").write_text(FEW_SHARDS + APP)
    running = []

    def start(name: str, *command: str, **environment: str) -> None:
        log = (tmp_path / f"log-{len(running)}").open("wb")
        with log:
            running.append(
                subprocess.Popen(
                    ["ip", "netns", "exec", name, *command],
                    cwd=tmp_path,
                    env=clean_environment(SYNOD_CELL="10.88.0.1:2181", **environment),
                    stdout=log,
                    stderr=log,
                )
            )

    def ask(name: str) -> list[str]:
        """The machines that have run one request for each key, all sent by one machine, once both have a key."""
        command = ["ip", "netns", "exec", name, sys.executable, "-c", ASK, "12", "2"]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE_S).stdout.split()

    subprocess.run([*SYNOD, "format", str(config)], check=True, env=dict(os.environ))
    try:
        start(machines[0], *SYNOD, "serve", str(config))
        for name in machines:
            start(name, *SYNOD, "run", "shop:app", "--name", "shop", "--key", "/items/{sku}", MACHINE=name)
        # Both pass each request to the same machine. Keys move for a moment.
        wait_for(lambda: ask(machines[0]) == ask(machines[1]), "one owner for each key")
    finally:
        for process in reversed(running):  # the cell last: without it, the end of an instance takes 30 s
            process.terminate()
            process.wait(60)
