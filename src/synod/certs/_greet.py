"""TEMPORARY."""

from ._handshake import greet

__all__ = ["greet"]
