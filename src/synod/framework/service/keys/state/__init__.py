"""Writes to one key that share a commit (`_pipeline`)."""

from __future__ import annotations

from ._pipeline import Pipelines, Stage

__all__ = [
    "Pipelines",
    "Stage",
]
