"""`synod.local()`: a cell of one replica inside this process, for development and tests.

It uses the ordinary server and storage, on a free loopback port and an event loop in its own thread. Its data is in
memory or in a directory. May import server, client, storage and base.
"""

from __future__ import annotations

from ._local_cell import LocalCell, local

__all__ = ["LocalCell", "local"]
