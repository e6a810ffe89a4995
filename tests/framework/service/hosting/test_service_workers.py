"""A server's second worker does not start with a temporary cell of its own, but other groups of processes do."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from _cells import clean_environment, free_ports, wait_for

SHOP = """
import synod
from synod.framework.service.hosting import _workers

_workers.WAIT_S = WAITING

async def nothing(scope, receive, send):
    assert scope["type"] == "http"

service = synod.Service("shop", nothing, key="/items/{sku}")

async def app(scope, receive, send):
    async def noting(message):
        if message["type"] == "lifespan.startup.complete":
            print("joined", flush=True)
        elif message["type"] == "lifespan.startup.failed":
            print("refused:", message["message"], flush=True)
        await send(message)

    await service(scope, receive, noting)
"""

PARALLEL_TESTS = """
import asyncio, multiprocessing, shop

async def test(barrier):
    async with shop.service:
        await asyncio.to_thread(barrier.wait)
        print("joined", flush=True)

if __name__ == "__main__":
    forking = multiprocessing.get_context("fork")
    barrier = forking.Barrier(2)
    for _ in range(2):
        forking.Process(target=lambda: asyncio.run(test(barrier))).start()
"""

WORKERS = {
    "uvicorn": "uvicorn shop:app --workers 2 --port PORT",
    "gunicorn": "gunicorn shop:app --preload --workers 2 -k uvicorn_worker.UvicornWorker --bind 127.0.0.1:PORT",
    "hypercorn": "hypercorn shop:app --workers 2 --bind 127.0.0.1:PORT",
    # A worker of granian misses a SIGTERM that arrives while it starts.
    "granian": "granian --interface asgi --workers 2 --workers-kill-timeout 5 --port PORT shop:app",
}


@contextlib.contextmanager
def running(command: str, directory: Path, *, wait_s: float = 0.5) -> Iterator[Callable[[int], str]]:
    """Run a command, and yield a function that returns its output once so many instances have joined."""
    (directory / "shop.py").write_text(SHOP.replace("WAITING", str(wait_s)))
    program, *arguments = command.replace("PORT", str(*free_ports(1))).split()
    log = directory / "output.log"

    def output_after(joined: int) -> str:
        wait_for(lambda: log.read_text().count("joined") >= joined, f"{joined} instances")
        return log.read_text()

    with (
        log.open("a") as output,
        subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=directory,
            env=clean_environment(SYNOD_CELL="local", XDG_RUNTIME_DIR=str(directory)),
            stdout=output,
            stderr=output,
        ) as process,
    ):
        try:
            yield output_after
        finally:
            process.terminate()


@pytest.mark.slow
@pytest.mark.parametrize(
    "server",
    ["gunicorn", *(pytest.param(name, marks=pytest.mark.thorough) for name in ("uvicorn", "hypercorn", "granian"))],
)
def test_a_second_worker_with_a_temporary_cell_is_refused(tmp_path, server):
    with running(WORKERS[server], tmp_path):
        log = tmp_path / "output.log"
        wait_for(lambda: "refused:" in log.read_text() or log.read_text().count("joined") > 1, "the second worker")
        output = log.read_text()
    assert f"refused: shop runs in several workers of {server}" in output
    assert "set SYNOD_CELL" in output


@pytest.mark.slow
def test_a_new_worker_waits_for_the_one_that_it_replaces(tmp_path):
    command = "gunicorn shop:app -k uvicorn_worker.UvicornWorker --bind 127.0.0.1:PORT --pid pid --preload"
    with running(command, tmp_path, wait_s=60) as output_after:
        output_after(1)
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGHUP)
        assert "refused" not in output_after(2)


@pytest.mark.thorough
def test_a_reloader_is_not_refused(tmp_path):
    with running("uvicorn shop:app --reload --port PORT", tmp_path) as output_after:
        output_after(1)
        (tmp_path / "shop.py").write_text((tmp_path / "shop.py").read_text() + "\n")
        assert "SYNOD_CELL" not in output_after(2)


@pytest.mark.slow
def test_parallel_test_workers_are_not_refused(tmp_path):
    (tmp_path / "parallel.py").write_text(PARALLEL_TESTS)
    with running("python parallel.py", tmp_path) as output_after:
        assert "SYNOD_CELL" not in output_after(2)
