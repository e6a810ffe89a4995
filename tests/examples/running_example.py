"""What the tests of examples/tickets and examples/auction share: running instances, their stores, and a client's retries."""

import contextlib
import json
import re
import sys
import types
from pathlib import Path

import httpx
import pytest

from _cells import SYNOD, clean_environment, free_ports, synod
from _forks import started
from _peers import JVM, ZooKeeper
from _waiting import PATIENCE_S, wait_for
from framework.stores import postgres_server

EXAMPLES = Path(__file__).parents[2] / "examples"


class Running:
    """An example under `synod run`."""

    def __init__(self, url, pid, log):
        self.url, self.pid, self.log = url, pid, log

    def instances(self):
        """Return the process IDs of all instances that have become ready, oldest first."""
        return [int(pid) for pid in re.findall(r"instance (\d+) is ready", self.log.read_text())]


@contextlib.contextmanager
def running(name, tmp_path, **variables):
    """Run two instances of a copy of the example in `tmp_path`."""
    (port,) = free_ports(1)
    log = tmp_path / "log"
    command = [*SYNOD, "run", f"{name}:app", "--instances", "2", "--port", str(port), "--linger", "0"]
    for file in (f"{name}.py", "index.html"):
        (tmp_path / file).write_bytes((EXAMPLES / name / file).read_bytes())
    environment = clean_environment(**{"DATABASE_URL": "", **variables})
    with log.open("wb") as output, started(command, cwd=tmp_path, env=environment, stdout=output, stderr=output) as run:
        try:
            wait_for(lambda: "Ctrl-C" in log.read_text() or run.poll() is not None, "the instances", 2 * PATIENCE_S)
            assert run.poll() is None
            yield Running(f"http://127.0.0.1:{port}/", run.pid, log)
        finally:
            run.terminate()
            print(log.read_text())
        assert run.wait(PATIENCE_S) == 0


def edited(name, replacements):
    """Return the source of an example, with some of its text replaced."""
    source = (EXAMPLES / name / f"{name}.py").read_text()
    for old, new in replacements.items():
        assert old in source
        source = source.replace(old, new)
    return source


def imported(name, replacements, monkeypatch):
    """Import an edited example, with its state in the cell."""
    module = types.ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.delenv("DATABASE_URL", raising=False)
    exec(compile(edited(name, replacements), f"{name}.py", "exec", dont_inherit=True), vars(module))
    return module


@pytest.fixture(
    params=["cell", *(pytest.param(name, marks=pytest.mark.requires(name)) for name in ("zookeeper", "postgres"))]
)
def store(request, tmp_path_factory):
    """The environment variables that select a store."""
    if request.param == "zookeeper":
        jvm = (*JVM, "-Dzookeeper.extendedTypesEnabled=true", "-Dzookeeper.enforceQuota=true")
        with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as zookeeper:
            yield {"SYNOD_CELL": zookeeper.hosts}
        return
    cell = {"SYNOD_CELL": request.getfixturevalue("synod_cell").hosts}
    if request.param == "cell":
        yield cell
    else:
        with postgres_server.server() as socket:
            yield cell | {"DATABASE_URL": f"postgresql://postgres@/postgres?host={socket}"}


def exported(name, store):
    """Return the state of each key of a service."""
    database = ["--database", store["DATABASE_URL"]] if "DATABASE_URL" in store else []
    done = synod("state", name, "--export", *database, cell=store["SYNOD_CELL"])
    assert done.returncode == 0, done.stderr
    return {line["key"]: line["state"] for line in map(json.loads, done.stdout.splitlines()) if "state" in line}


def retried(send, path, **options):
    """Repeat a request as the pages do, until its outcome is known, and return the response."""

    def attempt():
        with contextlib.suppress(httpx.TransportError):
            response = send(path, **options)
            return response.status_code not in (423, 502, 503, 504) and response

    return wait_for(attempt, f"a response to {path}")


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def lose_the_response(route):
    assert route.fetch().ok
    route.abort()
