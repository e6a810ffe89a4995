"""Loads the state of a write's key before the application runs, and saves it before the response. Start with `_saver`."""

lazy from ._saver import KeyedSaver

__all__ = ["KeyedSaver"]
