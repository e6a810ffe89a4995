"""The pytest plugin: the fixture `synod_cell` gives each test a separate cell.

    def test_an_order_is_sent_once(synod_cell):
        with synod.process_cell().lock("/orders/1"):
            ...

pytest loads this module in every project in which synod is installed. So it imports nothing of synod until a test uses
a fixture. `_cell` has what the fixture returns, and `_no_rewrite` stops pytest from rewriting the other modules.

`pytest -p no:synod` disables the plugin. With `SYNOD_CELL=local`, the plugin empties the in-process cell after the test
or module that started it. That cell keeps its data if it was started earlier, such as during an import, or still has an
open client.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from synod.integrations.testing import _no_rewrite  # noqa: F401 -- first, as it changes how the others are imported

if TYPE_CHECKING:
    from ._cell import CellClock, CellFixture

__all__ = ["CellClock", "CellFixture", "synod_cell", "synod_cell_module", "synod_cell_session"]


@pytest.fixture
def synod_cell() -> Iterator[CellFixture]:
    """An empty in-memory synod cell for one test. `SYNOD_CELL` points to it, so every synod API finds it.

    Example:
        ```python
        def test_create(synod_cell):
            cell = synod_cell.connect_blocking()
            cell.create("/greeting", b"hello")
            assert cell.exists("/greeting")
        ```

    Yields:
        A `CellFixture`, which can also inject faults and move the clock of jobs.
    """
    yield from _new_cell()


@pytest.fixture(scope="module")
def synod_cell_module() -> Iterator[CellFixture]:
    """An in-memory synod cell for all tests of a module, which share its data. `SYNOD_CELL` points to it.

    Yields:
        A `CellFixture`. Network partitions and clock changes are undone after each test.
    """
    yield from _new_cell()


@pytest.fixture(scope="session")
def synod_cell_session() -> Iterator[CellFixture]:
    """An in-memory synod cell for the whole test run, whose tests share its data. `SYNOD_CELL` points to it.

    Yields:
        A `CellFixture`. Network partitions and clock changes are undone after each test.
    """
    yield from _new_cell()


def _new_cell() -> Iterator[CellFixture]:
    from ._cell import CellFixture

    with CellFixture() as cell:
        yield cell


@pytest.fixture(autouse=True)
def _synod_test_isolation() -> Iterator[None]:
    """Keep the faults that a test causes, and its data in the cell of `SYNOD_CELL=local`, from the next test."""
    cells = sys.modules.get("synod.integrations.testing._cell")
    with _local_cell_forgotten(), contextlib.nullcontext() if cells is None else cells.faults_undone():
        yield
    if (cells := sys.modules.get("synod.integrations.testing._cell")) is not None:
        cells.forget_closed_cells()


@pytest.fixture(autouse=True, scope="module")
def _synod_module_isolation() -> Iterator[None]:
    """Keep what a module's fixtures write to the cell of `SYNOD_CELL=local` from the next module."""
    with _local_cell_forgotten():
        yield


@contextlib.contextmanager
def _local_cell_forgotten() -> Iterator[None]:
    """Discard the in-process cell after the block, unless something with a wider scope had started it before."""
    was_running = _is_local_cell_running()
    yield
    if not was_running and _is_local_cell_running():
        from synod.client import forget_in_process_cell

        forget_in_process_cell()


def _is_local_cell_running() -> bool:
    module = sys.modules.get("synod.client.connection._in_process")  # not imported here: most tests do not use it
    return module is not None and module.is_running()


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'synod.testing' has no attribute {name!r}")
    from synod.integrations.testing import _cell

    return getattr(_cell, name)
