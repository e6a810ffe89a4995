"""Under gevent and eventlet, a client's event loop stays hidden from the application, whose Django queries keep working."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from _cells import free_ports
from _waiting import PATIENCE_S, wait_for
from releases.processes import NEW, Site

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

PROGRAM = """
import asyncio, threading, greenlet, synod
from synod.client.blocking._threads import runs_event_loop

switches = []
greenlet.settrace(lambda *_: switches.append(None))

with synod.BlockingCell() as first, synod.BlockingCell() as second, first.lock("/report"):
    assert not runs_event_loop()
    assert not second.lock("/report").acquire(blocking=False)
    assert asyncio.run(asyncio.sleep(0, "a loop of the application"))

    blocked, may_continue, kept = threading.Event(), threading.Event(), []

    async def switch_inside_a_task():
        task = asyncio.current_task()
        blocked.set()
        may_continue.wait()
        kept.extend([asyncio.current_task() is task, greenlet.greenlet(asyncio.current_task).switch() is task])

    caller = threading.Thread(target=first.run, args=[switch_inside_a_task()])
    caller.start()
    blocked.wait()
    assert not runs_event_loop()
    assert second.exists("/report")
    may_continue.set()
    caller.join()
    assert kept == [True, True]

tracer = greenlet.gettrace()
switches.clear()
with synod.DistributedSystem(["a", "b", "c"]) as system, system.lock("stock"):
    system.write("stock", 5)
    assert (system.read("stock"), runs_event_loop()) == (5, False)
with synod.local() as local, synod.BlockingCell("local") as shared:
    assert (local.create("/a"), shared.create("/a"), runs_event_loop()) == ("/a", "/a", False)
assert switches, "the application's own tracer still runs"
assert greenlet.gettrace() is tracer, "a client for each request must not slow down each switch"
"""

APPLICATION = """
import synod
from pathlib import Path
from celery import Celery
from django.conf import settings
from django.db import connection

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
celery = Celery(broker="filesystem://")
celery.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}

@celery.task
def increment():
    with synod.process_cell().lock("/count"), connection.cursor() as cursor:
        [count] = cursor.execute("select %s + 1", [int(Path("count").read_text())]).fetchone()
        synod.process_cell().exists("/")  # lets the other greenlets run
        Path("count").write_text(str(count))

def app(environ, start_response):
    increment()
    start_response("200 OK", [])
    return []
"""

CALLS = 20


@pytest.mark.parametrize("library", PATCHES)
def test_no_other_greenlet_sees_the_loop_of_a_client(library, site):
    site.run(NEW, "-c", PATCHES[library] + PROGRAM)


@pytest.fixture
def site(synod_cell, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "count").write_text("0")
    (tmp_path / "queue").mkdir()
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts, HOME=str(tmp_path))


@pytest.mark.slow
def test_the_gevent_workers_of_gunicorn_query_under_a_lock(site):
    [port] = free_ports(1)

    def post(_):
        with httpx.Client(transport=httpx.HTTPTransport(retries=9), timeout=PATIENCE_S, trust_env=False) as http:
            return http.post(f"http://127.0.0.1:{port}").status_code

    options = ["--worker-class=gevent", "--workers=2", f"--bind=127.0.0.1:{port}"]
    with site.process(NEW, "-m", "gunicorn", *options, "shop:app"), ThreadPoolExecutor(CALLS) as pool:
        assert set(pool.map(post, range(CALLS))) == {200}
    assert (site.folder / "count").read_text() == str(CALLS)


@pytest.mark.slow
def test_the_gevent_pool_of_celery_queries_under_a_lock(site):
    site.run(NEW, "-c", f"import shop\nfor _ in range({CALLS}): shop.increment.delay()")
    with site.process(NEW, "-m", "celery", "--app=shop:celery", "worker", "--pool=gevent", f"--concurrency={CALLS}"):
        wait_for(lambda: (site.folder / "count").read_text() == str(CALLS), "the tasks")
