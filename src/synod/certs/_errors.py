"""The error that this package raises."""

from __future__ import annotations

from synod.base import ConfigError


class CertError(ConfigError):
    """A certificate, key or CA file that cannot be used; the text says why and what to do."""
