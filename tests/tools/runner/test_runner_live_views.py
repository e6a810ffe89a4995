"""The guide's live views, in a browser, behind the guide's nginx configuration."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys

import httpx2
import pytest

from _cells import FEW_SHARDS, RealCell, clean_environment, free_ports, paused
from _docs import example
from _forks import started
from _waiting import wait_for
from framework.state.changes.live_guide import CODE, GUIDE
from tools.runner.runner_guide import configuration
from tools.runner.runner_process import refuses

FREQUENT_READS = "from synod.framework.state.changes import _watchers\n_watchers.CHECK_S = 0.3\n"


@pytest.mark.slow
@pytest.mark.requires("nginx", "chromium")
def test_live_views_resume_after_an_outage_of_the_cell(tmp_path):
    from playwright.sync_api import sync_playwright

    (tmp_path / "live.py").write_text(FEW_SHARDS + FREQUENT_READS + CODE)
    front, port = free_ports(2)
    item = f"127.0.0.1:{front}/members/a"

    def borrow(number):
        return httpx2.post(f"http://{item}", headers={"Idempotency-Key": str(number)}, timeout=60).is_success

    with contextlib.ExitStack() as stack:
        cell = stack.enter_context(RealCell(tmp_path / "cell"))
        command = [sys.executable, "-m", "synod", "run", "live:app", "--instances=1", f"--port={port}", "--linger=0"]
        service = started(command, cwd=tmp_path, env=clean_environment(SYNOD_CELL=cell.hosts))
        stack.callback(service.wait, 60)
        stack.callback(service.send_signal, signal.SIGTERM)
        nginx = stack.enter_context(subprocess.Popen(configuration("nginx", tmp_path, front, (port, port))))
        stack.callback(nginx.terminate)
        wait_for(lambda: not refuses(port) and not refuses(front) and borrow(1), "the first write")

        environment = {**os.environ, "XDG_CONFIG_HOME": str(tmp_path), "HOME": str(tmp_path)}
        playwright = stack.enter_context(sync_playwright())
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"), env=environment)
        stack.callback(chromium.close)
        tab, sockets = chromium.new_page(), []
        tab.set_default_timeout(90_000)
        tab.on("websocket", lambda socket: sockets.append(socket.url))
        tab.goto(f"http://127.0.0.1:{front}/.synod/ready")
        for name, url in {"sse-client": f"http://{item}/live", "websocket-client": f"ws://{item}/socket"}.items():
            follow, view = example(GUIDE, name), name.removesuffix("-client")
            tab.evaluate(f"url => {{ {follow} follow(url, item => window.{view} = item.borrowed) }}", url)
        tab.wait_for_function("window.sse === 1 && window.websocket === 1")

        with paused(cell, 0, 1, 2):
            tab.wait_for_event("response", lambda response: response.status == 503)
            if len(sockets) == 1:
                tab.wait_for_event("websocket")
        wait_for(lambda: borrow(2), "a write after the outage")
        tab.wait_for_function("window.sse === 2 && window.websocket === 2")
        assert len(sockets) > 1
