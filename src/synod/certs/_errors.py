"""The error that this package raises."""

from synod.base import ConfigError


class CertError(ConfigError):
    """A certificate, key or CA file that cannot be used; the text says why and what to do."""
