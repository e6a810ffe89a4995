"""TEMPORARY."""

from ._status import STATUS

__all__ = ["STATUS"]
