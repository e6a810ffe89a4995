"""Clients that end without closing their sessions, which then expire."""

import os
import sys

import synod

cells = [synod.BlockingCell(sys.argv[1], session_timeout_ms=4000) for _ in range(5)]
for cell in cells:
    cell.create("/soak/gone-", ephemeral=True, sequential=True)
os._exit(0)
