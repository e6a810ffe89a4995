"""`synod run` under a service manager, behind a proxy, and in a container."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from _cells import FEW_SHARDS, SYNOD, clean_environment, free_ports, synod
from _forks import started
from _waiting import wait_for
from tools.runner.runner_process import APP, Running

PREFIXED = f"""{FEW_SHARDS}
import os, fastapi, synod

api = fastapi.FastAPI()

@api.post("/items/{{sku}}")
async def add(sku: str, request: fastapi.Request):
    synod.state()["count"] = synod.state().get("count", 0) + 1
    return os.getpid(), request.url_for("add", sku=sku).path, await plain.state_of("/items/0")

@api.get("/items/{{sku}}")
async def show(sku: str):
    return synod.state()

plain = synod.Service("shop", api, key="/items/{{sku}}", state=True)
mounted = fastapi.FastAPI()
mounted.mount("/v1", plain)
"""


@pytest.mark.slow
def test_reload_reports_whether_the_release_started(tmp_path):
    running = Running(tmp_path, 1)
    try:
        running.wait_said("1 instance at")
        old = running.post("1")
        (tmp_path / "shop.py").write_text("import missing_module")
        failed = synod("reload", str(running.process.pid))
        assert (failed.returncode, running.post("1")) == (1, old)
        assert "ModuleNotFoundError" in failed.stderr
        (tmp_path / "shop.py").write_text(FEW_SHARDS + APP)
        assert synod("reload", str(running.process.pid)).returncode == 0
        assert running.children() == {running.post("1")[1]["pid"]} != {old[1]["pid"]}
        (tmp_path / "closed").touch()
        late = synod("reload", str(running.process.pid), "--timeout=0.1")
        assert late.returncode == 1
        assert "has not finished" in late.stderr
    finally:
        assert running.end() == 0
    assert synod("reload", str(running.process.pid)).returncode == 2


@pytest.mark.slow
@pytest.mark.parametrize(("app", "root", "mount"), [("plain", "/items", ""), ("mounted", "/api", "/v1")])
def test_a_root_path_is_in_urls_but_not_in_keys(tmp_path, app, root, mount):
    """One connection reaches one instance, so the other instance's responses were forwarded."""
    (tmp_path / "shop.py").write_text(PREFIXED)
    (port,) = free_ports(1)
    options = ["--name=shop", "--instances=2", f"--port={port}", f"--root-path={root}/", "--linger=0"]
    command = [*SYNOD, "run", f"shop:{app}", *options]
    process = started(command, cwd=tmp_path, env=clean_environment(), stdout=subprocess.PIPE)
    owners = []

    def write_next_key() -> bool:
        path = f"/items/{len(owners)}"
        pid, url, first = client.post(path).raise_for_status().json()
        assert url == root + mount + path
        assert first == {"count": 1} or not owners
        assert client.get(path).json() == {"count": 1}
        owners.append(pid)
        return len(set(owners)) == 2

    try:
        assert b"2 instances" in process.stdout.readline()
        with httpx2.Client(base_url=f"http://127.0.0.1:{port}{mount}", timeout=60, trust_env=False) as client:
            wait_for(lambda: client.get("/.synod/ready").status_code == 200, "readiness")
            wait_for(write_next_key, "both owners")
    finally:
        process.terminate()
        process.wait(60)
        process.stdout.close()


@pytest.mark.parametrize("path", ["api", "https://example.com/api", "/a b", "/a%20b", "/é", "//api"])
def test_an_invalid_root_path_is_refused(path):
    assert "leading slash" in synod("run", "shop:app", "--root-path", path).stderr


ORPHAN = """
import subprocess
orphan = int(subprocess.check_output("sleep 1000 >/dev/null & echo $!", shell=True))
os.kill(orphan, 9)
while os.path.exists(f"/proc/{orphan}"):
    time.sleep(0.01)
"""


@pytest.mark.slow
def test_process_1_reaps_orphans_and_obeys_signals(tmp_path):
    """The application starts only when its orphan is no longer a zombie."""
    unshare = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    if sys.platform != "linux" or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("needs a PID namespace")
    (tmp_path / "shop.py").write_text(FEW_SHARDS + APP + ORPHAN)
    program = [sys.executable, "-m", "synod"]
    command = [*unshare, *program, "run", "shop:app", "--name=shop", "--key=/items/{sku}", "--port=0", "--linger=0"]
    with contextlib.ExitStack() as stack:
        process = subprocess.Popen(command, cwd=tmp_path, env=clean_environment(), stdout=subprocess.PIPE)
        stack.callback(stack.enter_context(process).kill)
        assert b"1 instance" in process.stdout.readline()
        init = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())
        subprocess.run(["nsenter", f"--target={init}", "--pid", *program, "reload", "1"], check=True)
        os.kill(init, signal.SIGTERM)
        assert process.wait(60) == 0
