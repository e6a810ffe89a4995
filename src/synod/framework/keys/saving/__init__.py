"""Loads the state of a write's key before the application runs, and saves it before the response. Start with `_saver`."""

from __future__ import annotations

from ._pipelined_write import PipelinedWrite
from ._saver import StatefulApp

__all__ = ["PipelinedWrite", "StatefulApp"]
