"""The secret of an internal port, which can be replaced while callers use it."""

import hmac
import secrets


class PortSecret:
    """The newest secret of a port, and the earlier ones that the port still accepts."""

    def __init__(self, first: str) -> None:
        self.newest = first
        self._accepted = [first.encode()]

    def accepts(self, shown: bytes) -> bool:
        """Return whether a caller has presented a valid secret."""
        for secret in self._accepted:  # noqa: SIM110 -- a generator would slow down every request
            if hmac.compare_digest(shown, secret):
                return True
        return False

    def renew(self) -> None:
        """Make a new secret, and keep accepting the earlier ones."""
        self.newest = secrets.token_urlsafe()
        self._accepted.insert(0, self.newest.encode())

    def revoke_earlier(self) -> None:
        """Accept only the newest secret."""
        del self._accepted[1:]
