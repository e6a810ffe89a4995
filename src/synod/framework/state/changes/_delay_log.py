"""Logs an outage once, however many feeds it delays."""

import logging

_log = logging.getLogger("synod.state")


class DelayLog:
    """The log of the feeds on one client.

    Args:
        name: of the service.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._has_warned = False

    def delayed(self, error: Exception) -> None:
        """Note a round that has failed."""
        if not self._has_warned:
            _log.warning("the changes of %s are delayed; retrying: %s", self._name, error)
        self._has_warned = True

    def resumed(self) -> None:
        """Note that a delayed feed has completed a round."""
        if self._has_warned:
            _log.info("the changes of %s have resumed", self._name)
        self._has_warned = False

    def ended(self) -> None:
        """Note the end of a delayed feed, which will never resume. Its warning must not hide the next outage."""
        self._has_warned = False
