"""Keeps the list of a service's machines, and logs each change of that list."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from ._machines import Machines, machines_of

_log: Final = logging.getLogger("synod.proxy")


class Discovery:
    """The last usable list of machines. All entries vanish when all sessions expire, although the machines still run."""

    def __init__(self, service: str, *, is_weighted: bool) -> None:
        self.machines = Machines()
        self._service = service
        self._is_weighted = is_weighted
        self._entries: Mapping[str, bytes] | None = None
        self._warnings: list[str] = []

    def update(self, entries: Mapping[str, bytes]) -> None:
        """Take the current entries of the instances."""
        if entries == self._entries:
            return
        self._entries = entries
        machines, warnings = machines_of(entries, is_weighted=self._is_weighted)
        if not machines.weights and self.machines.weights:
            warnings.append(
                f"the cell lists no machine of {self._service}. Keeping the last list; health checks decide."
            )
            # Ignored instances may now serve at the old addresses, with another release.
            machines = replace(self.machines, stores_responses=False) if entries else self.machines
        elif not machines.weights:
            warnings.append(
                f"no usable instance of {self._service} is running, so requests get 503 until one starts. "
                "Check the name with `synod services`."
            )
        for warning in warnings:
            if warning not in self._warnings:
                _log.warning("%s", warning)
        self._log_changes(machines)
        self.machines, self._warnings = machines, warnings

    def _log_changes(self, new: Machines) -> None:
        old = self.machines
        for address, weight in new.weights.items():
            if address not in old.weights:
                _log.info("added %s with weight %d", address, weight)
            elif weight != old.weights[address]:
                _log.info("%s now has weight %d%s", address, weight, "" if weight else ", and gets no new requests")
        for address in old.weights:
            if address not in new.weights:
                _log.info("removed %s", address)
        if new.weights and (not old.weights or new.stores_responses != old.stores_responses):
            if new.stores_responses:
                _log.info("writes with an Idempotency-Key are retried")
            else:
                _log.info("writes are not retried, because not every instance stores responses for all writes")
