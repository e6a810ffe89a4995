"""Shared by the tests of the service room: a cell to test against, and small instances."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

import synod.server.embedded
from synod.client import Cell, connect


@contextlib.asynccontextmanager
async def client_of(hosts: str, **options) -> AsyncIterator[Cell]:
    async with connect(hosts, **options) as cell:
        yield cell


def local_cell() -> synod.server.embedded.LocalCell:
    return synod.server.embedded.local()
