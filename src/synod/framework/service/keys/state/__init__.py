"""Writes to one key that share a commit (`_pipeline`)."""

lazy from ._pipeline import Pipelines, Stage

__all__ = [
    "Pipelines",
    "Stage",
]
