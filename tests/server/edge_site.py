"""Three voters and an observer, each in a network namespace, and the clients of the observer in its own: a script.

The link of the observer is cut and mended. It prints what the clients saw, as JSON: see `report`.
"""

import contextlib
import itertools
import json
import os
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.peers import format_replica
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError

import synod
from _forks import Child, preload
from synod.tools.torment._namespaces import NetworkNamespaces

VOTERS, SITE = (1, 2, 3), 4
EVERY_S = 0.1
CUT_S = 15.0
PATIENCE_S = 60.0
RUN = (sys.executable, "-m", "synod")


def at(id_: int, port: int) -> str:
    return f"127.77.0.{id_}:{port}"


# -- at the site -----------------------------------------------------------------------------------------


def connected(hosts: str, **options: Any) -> synod.BlockingCell:
    """Connect as soon as the replica serves, which joins its cell at this moment."""
    while True:
        with contextlib.suppress(synod.Unavailable):
            return synod.BlockingCell(hosts, **options)


def look() -> None:
    """Read with four clients at a time until this process is killed; print a line for each read."""
    hosts = at(SITE, 2181)
    kazoo = KazooClient(hosts, read_only=True, timeout=10, connection_retry={"max_tries": -1, "max_delay": 0.5})
    kazoo.start_async()
    ordinary, site = connected(hosts, timeout=0.5), connected(hosts, timeout=1, read_only=True)

    def read(who: str, get: Callable[[], Any]) -> None:
        while True:
            began, value, error = time.monotonic(), "", ""
            try:
                value = get()[0].decode()
            except (synod.SynodError, KazooException, KazooTimeoutError) as failure:
                error = type(failure).__name__
            seen = {"who": who, "at": began, "took": time.monotonic() - began, "value": value, "error": error}
            sys.stdout.write(json.dumps({**seen, "age": site.age}) + "\n")
            sys.stdout.flush()
            time.sleep(EVERY_S)  # a client that reads now and then

    readers: dict[str, Callable[[], Any]] = {
        "site": lambda: site.get("/flag"),
        "bounded": lambda: site.get("/flag", max_age=5),
        "kazoo": lambda: kazoo.get("/flag"),
        "ordinary": lambda: ordinary.get("/flag"),
    }
    threads = [threading.Thread(target=read, args=reader) for reader in readers.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


# -- around it -------------------------------------------------------------------------------------------


def configure(home: Path, id_: int, cell_id: str) -> Path:
    peers = "".join(f'[[peers]]\nid = {i}\naddress = "{at(i, 2182)}"\n' for i in VOTERS)
    home.mkdir()
    config = home / "synod.toml"
    config.write_text(
        f'id = {id_}\ncell_id = "{cell_id}"\ndata_dir = "data"\n'
        f'listen = {{ client = "{at(id_, 2181)}", peer = "{at(id_, 2182)}", http = "{at(id_, 2183)}" }}\n{peers}'
    )
    return config


def observer(home: Path, voters: str) -> Path:
    """Add the observer to the cell; its config is what the command prints."""
    home.mkdir()
    config = home / "synod.toml"
    addresses = ("--client", at(SITE, 2181), "--http", at(SITE, 2183))
    until = time.monotonic() + PATIENCE_S
    while True:
        words = (*RUN, "member", "add", str(SITE), at(SITE, 2182), *addresses, "--observer", "--cell", voters)
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            config.write_text(done.stdout)
            return config
        assert time.monotonic() < until, done.stderr
        time.sleep(0.2)  # the cell may be electing


def main(directory: Path) -> None:
    spaces = NetworkNamespaces()
    spaces.lay((*VOTERS, SITE))
    links = [(a, b) for i in VOTERS for a, b in ((i, SITE), (SITE, i))]
    voters = ",".join(at(i, 2181) for i in VOTERS)
    cell_id = secrets.token_hex(16)
    running: list[subprocess.Popen[str]] = []

    def run(id_: int, config: Path) -> None:
        format_replica(config)
        with (directory / f"log-{id_}").open("w") as log:
            command = [*RUN, "serve", str(config)]
            running.append(Child(command, preexec_fn=spaces.enter(id_), stdout=log, stderr=log, text=True))

    try:
        for i in VOTERS:
            run(i, configure(directory / f"db{i}", i, cell_id))
        with synod.BlockingCell(voters, timeout=PATIENCE_S) as cell:
            cell.create("/flag", b"on")
            run(SITE, observer(directory / "site", voters))
            log = directory / "seen"
            with log.open("w") as seen:
                command = [sys.executable, __file__, "look"]
                running.append(subprocess.Popen(command, preexec_fn=spaces.enter(SITE), stdout=seen, text=True))

            def lines() -> list[dict[str, Any]]:
                return [json.loads(line) for line in log.read_text().splitlines(keepends=True) if line.endswith("\n")]

            def wait(who: str, value: str, after: float = 0.0) -> None:
                until = time.monotonic() + PATIENCE_S
                while not any(s["who"] == who and s["value"] == value and s["at"] > after for s in lines()):
                    assert time.monotonic() < until, f"{who} never reads {value}"
                    time.sleep(0.1)  # it is another process

            for who in ("site", "bounded", "kazoo", "ordinary"):
                wait(who, "on")
            cut_at = time.monotonic()
            spaces.cut(links, drop=True)
            cell.set("/flag", b"off")
            time.sleep(CUT_S)  # the length of the cut
            mended_at = time.monotonic()
            spaces.mend(links, drop=True)
            for who in ("site", "bounded", "kazoo", "ordinary"):
                wait(who, "off", mended_at)
        report(lines(), cut_at, mended_at)
    finally:
        for process in running:
            process.kill()
            process.wait()
        for i in (*VOTERS, SITE):
            with contextlib.suppress(OSError):
                sys.stderr.write((directory / f"log-{i}").read_text())
        spaces.stop()


def report(lines: list[dict[str, Any]], cut_at: float, mended_at: float) -> None:
    """Print, for each client, the longest time without a read, and when it read again after the cut."""
    told: dict[str, Any] = {}
    for who in ("site", "bounded", "kazoo", "ordinary"):
        read = [s["at"] + s["took"] for s in lines if s["who"] == who and s["value"]]
        during = [at for at in read if cut_at + 1 < at < mended_at]
        gap = max((b - a for a, b in itertools.pairwise(read) if b > cut_at and a < mended_at), default=0.0)
        told[who] = {
            "gap": gap,
            "again": min(during, default=mended_at) - cut_at,
            "last": max(during, default=cut_at) - cut_at,
        }
    cut = [s for s in lines if cut_at < s["at"] < mended_at]
    told["errors"] = sorted({s["error"] for s in cut if s["who"] == "bounded"} - {""})
    told["age"] = max(s["age"] for s in cut if s["age"] is not None)
    told["after"] = lines[-1]["age"]
    print(json.dumps(told), flush=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["look"]:
        look()
    preload()
    with tempfile.TemporaryDirectory(prefix="synod-edge-") as made:
        main(Path(made))
    os._exit(0)
