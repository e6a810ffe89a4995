"""`synod run` as a development loop: reloading, logs and debuggers."""

import asyncio
import fcntl
import http.client
import os
import pty
import re
import select
import signal
import subprocess
import termios
from pathlib import Path

import httpx2
import pytest

import synod
from _cells import FEW_SHARDS, SYNOD, clean_environment, free_ports
from _waiting import wait_for
from synod.tools.runner._reload import Sources
from tools.runner.runner_process import APP, Running, refuses, run  # noqa: F401 -- a fixture

LOG_LINE = r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} "


def versioned(version: str) -> str:
    return FEW_SHARDS + APP.replace("os.getpid()})", f"{version}}})")


def get(port: int, path: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.slow
def test_a_save_reloads_and_a_syntax_error_does_not_end_the_loop(tmp_path):
    """That holds from the first start on. The two versions have the same size and time, as quick saves may."""
    environment = clean_environment(PYTHONUNBUFFERED="1", PYTHONDONTWRITEBYTECODE="")
    running = Running(tmp_path, 1, "def broken(:\n", flags=("--reload",), env=environment)

    def save(text: str) -> None:
        (tmp_path / "saving").write_text(text)
        os.utime(tmp_path / "saving", (1e9, 1e9))
        (tmp_path / "saving").replace(tmp_path / "shop.py")

    def count(text: str) -> int:
        return "".join(running.said).count(text)

    try:
        running.wait_said("waiting for a file to change")
        assert count("SyntaxError")
        assert get(running.port, "/items/1")[0] == 503
        for version in (1, 2):
            save(versioned(str(version)))
            wait_for(lambda: count("is ready after") == version, "the reload")  # noqa: B023 -- called right here
            assert running.post("1") == (200, {"pid": version})
        save("def broken(:\n")
        wait_for(lambda: count("waiting for a file to change") == 2, "the failure")
        assert get(running.port, "/items/1")[0] == 503
    finally:
        code = running.end()
    assert code == 0
    assert count('"POST /items/1 HTTP/1.1" 200') == 2
    assert count("reloading") == 3, "the files that the application writes cause no reload"


def test_only_source_files_cause_a_reload(tmp_path):
    """The project itself may be in a hidden directory, and a virtualenv may have any name."""
    project = tmp_path / ".work" / "shop"
    for marker in ("py312/pyvenv.cfg", "moved/in.py", "uploads/photo.jpg"):
        (project / marker).parent.mkdir(parents=True)
        (project / marker).touch()
    sources = Sources([project], ["*.html"])
    watched = ["shop.py", "routers/orders.py", ".env", "templates/index.html", "moved"]
    ignored = ["shop.db", "shop.db-wal", "shop.sqlite3-journal", "app.log", "__pycache__/shop.cpython-311.pyc"]
    ignored += [".venv/bin/tool.py", "py312/bin/tool.py", "node_modules/x/y.py", ".#shop.py", "shop.py~", "uploads"]
    assert [name for name in watched + ignored if sources.includes(project / name)] == watched


OWN_LOGGING = """
import logging, logging.config
logging.config.dictConfig({"version": 1})  # disables existing loggers, as alembic's env.py does
orders = logging.getLogger("orders")
orders.addHandler(logging.FileHandler(f"own-{os.getpid()}.log", mode="w"))

async def fail(request):
    orders.warning("order taken")
    logging.getLogger("unconfigured").warning("low stock")
    raise RuntimeError("out of " + "stock")

app.router.routes.append(Route("/fail", fail))
"""


@pytest.mark.slow
def test_logs_have_time_and_level_and_each_request_once(run, tmp_path):  # noqa: F811 -- the fixture
    """Forwarded writes and those of `Transport` count too, and the application's own handlers stay open."""

    async def post_through_transport(hosts: str) -> None:
        async with synod.connect(hosts) as cell:
            mounts = {"synod://": synod.Transport(cell, http=httpx2)}
            async with httpx2.AsyncClient(mounts=mounts, timeout=30) as client:
                assert (await client.post("synod://shop/items/direct")).status_code == 200

    with synod.local() as cell:
        running = run(2, more=OWN_LOGGING, flags=("--linger", "0", "--access-log", "--cell", cell.hosts))
        assert {running.post(str(sku))[0] for sku in range(16)} == {200}
        asyncio.run(post_through_transport(cell.hosts))
        assert get(running.port, "/fail")[0] == 500
        assert running.end() == 0
    log = "".join(running.said)
    requests = re.findall(
        LOG_LINE + r'INFO \[\d+\] uvicorn.access: \S+ - "(\w+ \S+) HTTP/1.1" (\d+)', log, re.MULTILINE
    )
    expected = [(f"POST /items/{sku}", "200") for sku in (*range(16), "direct")]
    assert sorted(requests) == sorted([*expected, ("GET /fail", "500")])
    for line in (
        r"INFO \[\d+\] synod.run: instance \d+ is ready",
        "WARNING .* low stock",
        "ERROR .* Exception in ASGI",
    ):
        assert re.search(LOG_LINE + line, log, re.MULTILINE), log
    assert "out of stock" in log
    assert "".join(path.read_text() for path in tmp_path.glob("own-*.log")) == "order taken\n"


BREAKPOINT = """
import synod
async def debugged(request):
    seconds = service.cell.lease_deadline - service.cell.now()
    breakpoint()
    return JSONResponse("continued")

app.router.routes.insert(0, Route("/items/debugged", debugged, methods=["POST"]))
service = synod.Service("shop", app, key="/items/{sku}")
"""


@pytest.mark.slow
def test_a_breakpoint_works_in_a_terminal(tmp_path):
    """The prompt reads commands, the keys outlast any pause, and Ctrl-C at the prompt leaves a usable terminal."""
    (tmp_path / "shop.py").write_text(FEW_SHARDS + APP + BREAKPOINT)
    (port,) = free_ports(1)
    screen, terminal = pty.openpty()
    modes, shown = termios.tcgetattr(terminal), bytearray()

    def expect(text: bytes) -> None:
        def is_shown() -> bool:
            while select.select([screen], [], [], 0)[0]:
                shown.extend(os.read(screen, 4096))
            return text in shown

        wait_for(is_shown, text.decode())
        del shown[: shown.index(text) + len(text)]

    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    process = subprocess.Popen(
        [*SYNOD, "run", "shop:service", "--port", str(port), "--linger", "0"],
        cwd=tmp_path,
        env=clean_environment(PYTHONBREAKPOINT="", HOME=str(tmp_path)),
        **dict.fromkeys(("stdin", "stdout", "stderr"), terminal),
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    try:
        expect(b"1 instance at")
        connection.request("POST", "/items/debugged")
        expect(b"(Pdb)")
        os.write(screen, b"p seconds > 3600\n")
        expect(b"True")
        os.write(screen, b"continue\n")
        assert connection.getresponse().read() == b'"continued"'
        shown.clear()
        connection.request("POST", "/items/debugged")
        expect(b"debugged()")
        expect(b"(Pdb)")
        os.write(screen, b"\x03")
        expect(b"paused in a debugger")
        assert process.wait(60) == 0
        assert termios.tcgetattr(terminal) == modes
    finally:
        for path in tmp_path.glob("loaded-*"):
            if process.poll() is None and Path("/proc", pid := path.name.removeprefix("loaded-")).exists():
                os.kill(int(pid), signal.SIGKILL)
        process.kill()
        process.wait()
        connection.close()
        os.close(screen)
        os.close(terminal)


@pytest.mark.slow
def test_a_killed_development_loop_frees_its_port(run):  # noqa: F811 -- the fixture
    """An IDE's stop button kills the command. Its cell dies with it, so the instance must not wait for that cell."""
    running = run(1, flags=("--cell", "local/team"))
    running.process.kill()
    running.end()  # reads the output to its end, which comes when the instance has exited
    wait_for(lambda: refuses(running.port), "a free port")
    assert not (running.directory / "ended").exists(), "it has waited for the cell to leave in order"
