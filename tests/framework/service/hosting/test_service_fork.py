"""Objects that were started before a fork belong to the parent, as with gunicorn --preload, Celery and multiprocessing.

In the child every public method raises at once, and the child's end closes nothing. Objects that were not started yet work.
The exception is a blocking system on a configured cell, which connects again.
"""

import inspect
import subprocess
import sys
import textwrap

import pytest

from synod.service import AsyncDistributedSystem, DistributedSystem, Registration, Transport

PRELUDE = """
import asyncio, inspect, os, sys, warnings
warnings.simplefilter("ignore")
import httpx2, synod
from synod.framework.http.registry import service_path
from synod.service import *

HOSTS, NAME = sys.argv[1:]

def in_child(work):
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except Exception as failure:
            print(type(failure).__name__, failure)
            sys.exit(3)
        sys.exit(0)  # with everything that runs at an exit
    assert os.waitpid(pid, 0)[1] == 0

def enter(block):
    return block.__enter__() if hasattr(block, "__enter__") else block.__aenter__()

def refuses(call):
    try:
        result = call()
        if inspect.isawaitable(result):
            asyncio.new_event_loop().run_until_complete(result)
    except synod.UserError as told:
        assert "before a fork" in str(told), told
    else:
        raise AssertionError(f"{call} did not refuse")
"""


def run(hosts: str, name: str, script: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + textwrap.dedent(script), hosts, name],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def public(kind: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}


SYSTEM_CALLS = {
    "get_lock": 'system.get_lock("k", timeout=0)',
    "release_lock": 'system.release_lock("k")',
    "process_request": 'system.process_request(Request("read", "k"))',
    "stop_node": 'system.stop_node("a")',
    "start_node": 'system.start_node("a")',
    "add_node": "system.add_node(str)",
    "remove_node": "system.remove_node(len)",
    "set_weight": "system.set_weight(len, 2)",
    "read": 'system.read("k")',
    "write": 'system.write("k", 1)',
    "delete": 'system.delete("k")',
    "update": 'system.update("k", str)',
    "keys": "system.keys()",
    "items": "system.items()",
    "write_many": 'system.write_many({"k": 1})',
    "watch": 'system.watch("k")',
    "lock": 'enter(system.lock("k"))',
    "copies": 'system.copies("k")',
    "isolate": 'enter(system.isolate("a"))',
    "serve_forever": "system.serve_forever()",
}


@pytest.mark.parametrize("place", ["join=False", "cell='local'"])
def test_a_blocking_system_whose_cell_is_in_the_parent(local_hosts, unique, place):
    """Every method raises, also if a thread of the parent held a mutex at the fork. The parent's system still works."""
    assert public(DistributedSystem) == {*SYSTEM_CALLS, "close"}
    calls = ", ".join(f"lambda: {call}" for call in SYSTEM_CALLS.values())
    script = f"""
        system = DistributedSystem(["a"], {place})
        lock = system.get_lock("held")

        def child():
            for call in ({calls}):
                refuses(call)
            assert not lock.is_held and not lock.is_valid
            system.close()

        system._connection.nodes._turn(in_child, child)
        assert lock.is_held and system.release_lock("held")
        system.close()
    """
    run(local_hosts, unique, script)


def test_a_blocking_system_connects_to_its_configured_cell_in_each_child(local_hosts, unique):
    """The child has the parent's nodes but not its locks, and its end releases only its own locks."""
    script = """
        from concurrent.futures import ThreadPoolExecutor
        os.environ["SYNOD_CELL"] = HOSTS
        system = DistributedSystem(["a"], namespace=NAME)
        system.add_node("b")
        lock = system.get_lock("held")

        def count(_=None):
            system.update("n", lambda n: n + 1, default=0)

        def child():
            with ThreadPoolExecutor(4) as threads:
                list(threads.map(count, range(4)))
            in_child(count)
            assert [node.name for node in system.nodes] == ["a", "b"]
            assert not (lock.is_held or lock.release() or system.release_lock(lock) or system.release_lock("held"))
            assert not system.get_lock("held", timeout=0, reentrant=True)
            assert system.get_lock("of the child")

        def without_the_cell():
            del os.environ["SYNOD_CELL"]
            refuses(count)

        def closing():
            system.close()
            try:
                count()
            except synod.NotApplied as error:
                assert "closed" in str(error)

        system._connection.nodes._turn(in_child, child)
        in_child(without_the_cell)
        in_child(closing)
        assert system.read("n") == 5 and list(system.locks) == ["held"] and lock.release()
    """
    run(local_hosts, unique, script)


def test_a_child_becomes_a_worker_when_it_calls_serve_forever(local_hosts, unique):
    """The child then drains at SIGTERM, and the parent's own worker keeps serving."""
    script = """
        import signal, warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # of a fork in a process with threads
        system = DistributedSystem(["a"], HOSTS, namespace=NAME, handler=lambda *_: os.getpid())

        def served_by():
            return system.process_request(Request("read")).value

        assert served_by() == os.getpid()
        if (child := os.fork()) == 0:
            system.serve_forever()
            os._exit(0)
        while served_by() != child:
            pass
        os.kill(child, signal.SIGTERM)
        assert os.waitpid(child, 0)[1] == 0
        assert served_by() == served_by() == os.getpid()
        system.close()
    """
    run(local_hosts, unique, script)


def test_systems_without_a_cell(local_hosts, unique):
    """The cell in the process belongs to the parent, so a child starts its own."""
    script = """
        from synod.client.connection import _in_process
        system = DistributedSystem([len], "local")

        def child():
            with DistributedSystem([len], "local") as own:
                assert own.get_lock("k", timeout=60)
                assert own._connection.cell.hosts != system._connection.cell.hosts

        with _in_process._mutex:
            in_child(child)
        assert system.get_lock("k", timeout=60)
        system.close()
    """
    run(local_hosts, unique, script)


def test_an_asyncio_system(local_hosts, unique):
    """It shares its sockets with the parent: a single byte from the child would break the parent's session."""
    assert public(AsyncDistributedSystem) == {*SYSTEM_CALLS, "start", "close"}
    calls = ", ".join(f"lambda: {call}" for call in SYSTEM_CALLS.values())
    script = f"""
        async def main():
            async with AsyncDistributedSystem(["a"], HOSTS, namespace=NAME) as system:
                for call in ({calls}):
                    pid = os.fork()
                    if pid == 0:
                        asyncio._set_running_loop(None)
                        refuses(call)
                        refuses(system.start)
                        asyncio.new_event_loop().run_until_complete(system.close())
                        os._exit(0)
                    assert os.waitpid(pid, 0)[1] == 0
                assert await system.get_lock("k", timeout=60)

        asyncio.run(main())
    """
    run(local_hosts, unique, script)


def test_workers_pick_different_nodes(local_hosts, unique):
    """A system is made at import and started in each worker: the first requests already spread over the nodes."""
    script = """
        system = AsyncDistributedSystem([lambda request, number=number: number for number in range(1_000)], HOSTS)

        async def first():
            async with system:
                return (await system.process_request(Request("read", "k"))).value

        def child():
            os.write(pipe, b"%d " % asyncio.run(first()))

        reading, pipe = os.pipe()
        for _ in range(4):
            in_child(child)
        assert len(set(os.read(reading, 100).split())) > 1
    """
    run(local_hosts, unique, script)


def test_a_registration_and_a_transport(local_hosts, unique):
    """The entry and the connections stay with the parent. A transport that was not used yet works."""
    assert public(Registration) == {"start", "drain", "set_weight", "close"}
    assert public(Transport) - {"handle_request"} == {"handle_async_request", "aclose", "balancer"}  # it always refuses
    script = """
        async def main():
            fresh = Transport(synod.connect(HOSTS), inner=httpx2.MockTransport(lambda request: httpx2.Response(200)))
            async with synod.connect(HOSTS) as cell, Registration(cell, NAME, "http://127.0.0.1:9") as registration:
                inner = httpx2.MockTransport(lambda request: httpx2.Response(200))
                transport = Transport(cell, service=NAME, inner=inner)
                await transport.handle_async_request(httpx2.Request("GET", "http://x/"))
                pid = os.fork()
                if pid == 0:
                    asyncio._set_running_loop(None)
                    refuses(registration.start)
                    refuses(registration.drain)
                    refuses(lambda: registration.set_weight(1))
                    refuses(lambda: transport.handle_async_request(httpx2.Request("GET", "http://x/")))
                    refuses(lambda: transport.balancer(NAME))
                    loop = asyncio.new_event_loop()
                    loop.run_until_complete(registration.close())
                    loop.run_until_complete(transport.aclose())

                    async def works():
                        async with fresh._router._cell:
                            await fresh.handle_async_request(httpx2.Request("GET", f"synod://{NAME}/"))

                    loop.run_until_complete(works())
                    os._exit(0)
                assert os.waitpid(pid, 0)[1] == 0
                assert len(await cell.children(service_path(NAME))) == 1
                await transport.aclose()

        asyncio.run(main())
    """
    run(local_hosts, unique, script)


def test_a_feed_and_reads_of_state(local_hosts, unique):
    """The child would wait forever for the parent's event loop. The parent's feed continues."""
    script = """
        import logging, threading
        logging.disable()
        app = synod.Service(NAME, state=True, atomic=False, cell=HOSTS)

        @app.writes(key="/items/{sku}")
        async def put(sku: str):
            synod.state()["stock"] = 1

        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()

        def in_parent(work):
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        def child():
            for states in (changes, app.changes(), app.watch("/items/a")):
                refuses(states.__anext__)
            refuses(lambda: app.state_of("/items/a"))
            asyncio.run(changes.aclose())

        in_parent(app.start())
        changes = app.changes()
        assert in_parent(changes.__anext__()) == []
        in_child(child)
        in_parent(put("a"))
        assert in_parent(changes.__anext__())[0].state == {"stock": 1}
        in_parent(app.close())
    """
    run(local_hosts, unique, script)
