"""Fixtures for the tests of the manual."""

from collections.abc import Iterator

import pytest

import synod


@pytest.fixture(scope="module")
def hosts() -> Iterator[str]:
    """One cell for all examples."""
    with synod.local() as cell:
        yield cell.hosts
