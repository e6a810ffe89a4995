"""Forwards to `_hold_reaper`."""

from ._hold_reaper import Leftover as Leftover  # TEMPORARY
