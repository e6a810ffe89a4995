"""A cell for the tests of settings."""

from collections.abc import Iterator

import pytest

import synod


@pytest.fixture(scope="module")
def running() -> Iterator[synod.LocalCell]:
    with synod.local() as cell:
        yield cell


@pytest.fixture
def cell(running: synod.LocalCell) -> synod.LocalCell:
    """A cell without settings."""
    if running.exists("/settings"):
        running.delete("/settings", recursive=True)
    return running
