"""examples/thumbnails works as its README says, with real workers behind its front end."""

import contextlib
import io
import random
import re
import shutil
import subprocess
import sys
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from PIL import Image

import synod
from _cells import clean_environment, free_ports
from _waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "thumbnails"
UNIT = (EXAMPLE / "thumbnails@.service").read_text()

DELAY = "time.sleep(DELAY_S)"
GATE = "open(f'entered-{os.getpid()}', 'w').close()\n    while not os.path.exists('proceed'): time.sleep(0.02)"
"""Replaces the delay, so that a test decides when a handler ends."""


def picture(size=(640, 480), kind="PNG", **options):
    """Return random pixels, which compress worst."""
    output = io.BytesIO()
    Image.frombytes("RGB", size, random.Random(1).randbytes(3 * size[0] * size[1])).save(output, kind, **options)
    return output.getvalue()


PICTURE = picture()


class Example:
    """A copy of the example, whose processes end with `stack`."""

    def __init__(self, folder, hosts, stack):
        self.folder, self.hosts, self._stack = folder, hosts, stack
        self.workers = {}

    def _start(self, *arguments, **variables):
        environment = clean_environment(SYNOD_CELL=self.hosts, **variables)
        process = subprocess.Popen([sys.executable, *arguments], cwd=self.folder, env=environment)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def replace_delay(self, code):
        source = (self.folder / "worker.py").read_text()
        assert DELAY in source
        (self.folder / "worker.py").write_text(source.replace(DELAY, code))

    def start_worker(self, **variables):
        worker = self._start("worker.py", **variables)
        self.workers[worker.pid] = worker
        return worker

    def start_front_end(self, **variables):
        """Wait until the front end knows all workers."""
        (port,) = free_ports(1)
        server = self._start("-m", "uvicorn", "api:app", "--no-access-log", "--port", str(port), **variables)
        client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S, trust_env=False)
        self.http = self._stack.enter_context(client)

        def is_ready():
            assert server.poll() is None
            with contextlib.suppress(httpx.ConnectError):
                table = self.http.get("/workers").raise_for_status().text
                return all(f"/{pid} " in table for pid in self.workers)

        wait_for(is_ready, "the front end and the workers")

    def upload(self, name, content=PICTURE):
        return self.http.put(f"/thumbnails/{name}", content=content)

    def status(self, name):
        return self.http.get(f"/thumbnails/{name}").status_code

    def worker_at_the_gate(self):
        [path] = wait_for(lambda: list(self.folder.glob("entered-*")), "a running handler")
        path.unlink()
        return self.workers[int(path.name.removeprefix("entered-"))]

    def open_the_gate(self):
        (self.folder / "proceed").touch()


@pytest.fixture
def example(tmp_path, synod_cell):
    with contextlib.ExitStack() as stack:
        yield Example(Path(shutil.copytree(EXAMPLE, tmp_path / "thumbnails")), synod_cell.hosts, stack)


def pid_of(response):
    return int(response.raise_for_status().json()["worker"].rpartition("/")[2])


def test_a_picture_is_shrunk_and_a_bad_upload_changes_nothing(example):
    example.start_worker()
    example.start_front_end()
    assert example.status("cat") == 404
    assert example.upload("noise", picture((160, 160), "JPEG", comment=b"x" * 60_000)).status_code == 200
    size = example.upload("cat").json()["bytes"]
    for bad in (b"", b"not a picture", PICTURE[:5_000], picture(kind="BMP")):
        response = example.upload("cat", bad)
        assert (response.status_code, "not a valid JPEG" in response.text) == (422, True)
    assert example.upload("cat", bytes(20_000_001)).status_code == 413
    assert example.upload("x" * 101).status_code == 422
    small = example.http.get("/thumbnails/cat").content
    with Image.open(io.BytesIO(small)) as image:
        assert (image.format, image.size, len(small)) == ("JPEG", (160, 120), size)


def test_a_placeholder_does_not_wait_for_the_upload_that_fills_the_worker(example):
    example.replace_delay(f"if request.key == 'slow':\n        {GATE.replace('    ', '        ')}")
    example.start_worker()
    example.start_front_end()
    blue = io.BytesIO()
    Image.new("RGB", (320, 160), "#0000fe").save(blue, "PNG")
    example.upload("sky", blue.getvalue()).raise_for_status()
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(example.upload, "slow")
        example.worker_at_the_gate()
        try:
            found = example.http.get("/thumbnails/sky/placeholder")
            assert found.json() == {"width": 160, "height": 80, "color": "#0000fe"}
            assert example.status("slow/placeholder") == 404
        finally:
            example.open_the_gate()
        assert upload.result().status_code == 200


def test_a_bug_in_the_handler_is_not_blamed_on_the_picture(example, capfd):
    example.replace_delay("int('a bug')")
    example.start_worker()
    example.start_front_end()
    assert example.upload("cat").status_code == 500
    log = []
    wait_for(lambda: log.append(capfd.readouterr().err) or "HandlerFailed" in "".join(log), "the error in the log")


def test_the_slow_worker_gets_fewer_pictures(example):
    """One upload at a time finds both workers free, so round robin would give each of them half."""
    fast, slow = example.start_worker(), example.start_worker(DELAY_S="1")
    example.start_front_end()
    recent = []

    def is_unequal():
        recent.append(pid_of(example.upload(uuid.uuid4().hex)))
        counts = Counter(recent[-12:])
        return counts[fast.pid] >= 9 and counts[slow.pid] >= 1

    wait_for(is_unequal, "a smaller share for the slow worker")


def test_an_upload_that_did_not_start_gets_503(example):
    """First no worker runs, and then the name is locked."""
    example.start_front_end(TIMEOUT_S="2")
    response = example.upload("cat")
    assert (response.status_code, "nothing was stored" in response.text) == (503, True)
    example.start_worker()
    wait_for(lambda: example.upload("dog").status_code == 200, "the worker")
    with (
        synod.DistributedSystem(["a"], example.hosts, namespace="thumbnails", handler="remote") as system,
        system.lock("cat"),
    ):
        response = wait_for(lambda: "another upload" in (found := example.upload("cat")).text and found, "a refusal")
    assert (response.status_code, example.status("cat")) == (503, 404)


def test_a_late_thumbnail_gets_504_and_is_still_stored(example):
    example.replace_delay(GATE)
    example.start_worker()
    example.start_front_end(TIMEOUT_S="2")
    wait_for(lambda: example.upload("cat").status_code == 504, "a timeout in the handler")
    example.open_the_gate()
    wait_for(lambda: example.status("cat") == 200, "the thumbnail")


@pytest.mark.parametrize("stop", ["terminate", "kill"])
def test_a_stopped_worker_fails_no_upload(example, stop):
    """After SIGTERM, the worker finishes the upload. After SIGKILL, the other worker repeats it."""
    example.replace_delay(GATE)
    example.start_worker()
    example.start_worker()
    example.start_front_end(TIMEOUT_S="60")
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(example.upload, "cat")
        worker = example.worker_at_the_gate()
        getattr(worker, stop)()
        example.open_the_gate()
        assert (pid_of(upload.result()) == worker.pid) == (stop == "terminate")
    assert (worker.wait(PATIENCE_S) == 0) == (stop == "terminate")
    assert example.status("cat") == 200


@pytest.mark.thorough
def test_an_upload_that_crashes_two_workers_gets_502(example):
    example.replace_delay("os._exit(1)")
    for _ in range(3):
        example.start_worker()
    example.start_front_end(TIMEOUT_S="60")
    assert example.upload("cat").status_code == 502
    wait_for(lambda: [worker.poll() for worker in example.workers.values()].count(1) == 2, "two crashed workers")


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path):
    """The unit always restarts its worker, lets it drain, and keeps the login in a file."""
    unit = tmp_path / "thumbnails@1.service"
    unit.write_text(UNIT.replace("/opt/synod/bin/python", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "thumbnails" in line]) == (0, [])
    assert {"Restart=always", "StartLimitIntervalSec=0", "KillMode=mixed"} <= set(UNIT.splitlines())
    assert set(re.findall(r"SYNOD_\w+", UNIT)) == {"SYNOD_CONFIG", "SYNOD_INTERNAL_PORTS"}
