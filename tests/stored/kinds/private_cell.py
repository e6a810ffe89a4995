"""The directory `synod-local`, since 0.12.0, in which a service without a configured cell keeps its records."""

import contextlib
import time
from dataclasses import dataclass
from pathlib import Path

import httpx2
from fastapi import FastAPI

import synod
from _waiting import wait_for
from stored.sample import PATIENCE_S, Kind


@dataclass
class Note:
    name: str
    text: str


api = FastAPI()
app = synod.Service("notes", api)
notes = app.table("/notes/{name}", Note, unique=["text"])


@api.post("/notes/{name}", status_code=201)
async def add(name: str, text: str):
    await notes.add(Note(name, text))
    return synod.__version__


@api.get("/notes")
async def show():
    return {note.name: note.text for note in await notes.find()}


def post(http, name, text):
    """Add a note. The same name makes it a retry."""
    return http.post(f"/notes/{name}", params={"text": text}, headers={"Idempotency-Key": name})


class PrivateCell(Kind):
    folder = None

    @contextlib.contextmanager
    def serving(self, sample):
        """Run the service under a server in the kind's folder. Yield the process and an HTTP client."""

        def is_ready():
            assert process.poll() is None, "the server has exited"
            with contextlib.suppress(httpx2.ConnectError):
                return http.get("/.synod/ready").is_success
            return False

        port = sample.free_port()
        with (
            contextlib.chdir(sample.folder(self.folder)),
            sample.process(self.folder, "-m", "uvicorn", f"{__name__}:app", f"--port={port}") as process,
            httpx2.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=PATIENCE_S) as http,
        ):
            wait_for(is_ready, "the service", PATIENCE_S)
            yield process, http

    def stop(self, process):
        raise NotImplementedError

    def write(self, sample):
        with self.serving(sample) as (process, http):
            assert post(http, "first", "café").status_code == 201
            self.stop(process)
        assert Path(self.folder, "synod-local", "data").is_dir()

    def check(self, sample):
        from synod.base import ZXIDS_PER_MILLISECOND

        started_ms = time.time_ns() // 1_000_000
        with self.serving(sample) as (_, http):
            assert http.get("/notes").json() == {"first": "café"}
            retry = post(http, "first", "café")
            assert (retry.status_code, retry.json()) == (201, sample.version)
            assert post(http, "second", "café").status_code == 409
            assert post(http, "third", "tea").status_code == 201
            assert http.get("/notes").json() == {"first": "café", "third": "tea"}

            # Its fencing tokens must exceed those of any temporary cell that has run since the release stopped.
            with synod.BlockingCell(Path("synod-local", "address").read_text().strip()) as cell:
                assert cell.exists(cell.create("/new")).czxid >= started_ms * ZXIDS_PER_MILLISECOND


class StoppedService(PrivateCell):
    since = "0.12.0"
    folder = "stopped"

    def stop(self, process):
        process.terminate()
        process.wait(PATIENCE_S)


class KilledService(PrivateCell):
    """It leaves the address of a cell that no longer listens, and a session that has not ended."""

    since = "0.12.0"
    folder = "killed"

    def stop(self, process):
        process.kill()
        assert Path("synod-local", "address").read_text()
