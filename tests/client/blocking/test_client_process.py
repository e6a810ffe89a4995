"""`synod.process_cell()`: one client for all threads of a process, and another one in each child."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from synod.client import BlockingCell, Unavailable
from synod.client._internal import close_process_cell
from synod.client.blocking import _process_cell
from synod.testing import CellFixture


def test_all_threads_share_one_client(synod_cell: CellFixture) -> None:
    """Also if they ask for it at the same time. One that was closed by mistake is replaced."""
    together = threading.Barrier(8)

    def ask(_: int) -> BlockingCell:
        together.wait()
        return synod.process_cell()

    with ThreadPoolExecutor(8) as pool:
        found = set(pool.map(ask, range(8)))
    assert found == {synod.process_cell()}
    synod.process_cell().close()
    assert synod.process_cell().exists("/")
    cell = synod.process_cell()
    cell.run(cell.cell.close())  # the session has ended for good, as when the cell refuses the login
    assert synod.process_cell().exists("/")


def test_a_child_gets_a_client_of_its_own(synod_cell: CellFixture) -> None:
    """Also if a thread of the parent was making one at the fork. The parent's client goes on."""
    cell = synod.process_cell()
    held, done = threading.Event(), threading.Event()

    def hold() -> None:
        with _process_cell._mutex:
            held.set()
            done.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    held.wait()
    child = os.fork()
    if not child:
        code = 1
        try:
            own = synod.process_cell()
            own.create("/of-child")
            code = 7 if own.session_id != cell.session_id else 2
            own.close()
        finally:
            os._exit(code)
    done.set()
    thread.join()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert synod.process_cell() is cell
    assert cell.exists("/of-child")


def test_threads_that_waited_for_a_failed_start_fail_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the last of forty threads of a web server would wait forty timeouts. Later calls try again."""
    close_process_cell()
    attempts, asked = [], threading.Semaphore(0)

    def unavailable() -> BlockingCell:
        attempts.append(1)
        for _ in range(4):
            asked.acquire()
        raise Unavailable("no replica serves us")

    class Clock:
        """Counts the calls of `process_cell`, which read the time first."""

        times = iter(range(1, 1_000))

        @classmethod
        def monotonic(cls) -> int:
            asked.release()
            return next(cls.times)

    monkeypatch.setattr(_process_cell, "BlockingCell", unavailable)
    monkeypatch.setattr(_process_cell, "time", Clock)
    monkeypatch.setattr(_process_cell, "_failure", None)  # that of an earlier test has a time of the real clock

    def ask(_: int) -> str:
        with pytest.raises(Unavailable) as told:
            synod.process_cell()
        return str(told.value)

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(ask, range(4))) == {"no replica serves us"}
    assert len(attempts) == 1
    asked.release(4)
    ask(0)
    assert len(attempts) == 2
