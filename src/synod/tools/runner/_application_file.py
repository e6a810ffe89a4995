"""Tells this machine's replica whether the application serves, for `synod stoppable --reserve`.

The file also keeps the service's name across restarts, because a release that cannot be imported does not tell it.
"""

import contextlib
import secrets
from pathlib import Path

from synod.formats.services import APPLICATION_VARIABLE, ApplicationPhase, ApplicationState
from synod.runtime.durable import replacing
from synod.runtime.paths import path_exists

from ._logging import log


class ApplicationFile:
    """The file `application.json` in a data directory. Until the first `write`, the application counts as starting.

    Attributes:
        variables: the environment with which the replica finds the file.
        last_service: the name that the same target had in the previous run; empty if that is unknown.
    """

    def __init__(self, data_dir: Path, target: str) -> None:
        self._path = data_dir / "application.json"
        self._run, self._target = secrets.token_hex(8), target
        self._written: ApplicationState | None = None
        self._is_failing = False
        self.variables = {APPLICATION_VARIABLE: f"{self._run}:{self._path}"}
        self.last_service = ""
        with contextlib.suppress(OSError, ValueError):  # the first run, or a power loss
            previous = ApplicationState.decode(self._path.read_bytes())
            if previous.target == target:
                self.last_service = previous.service

    def write(self, phase: ApplicationPhase, *, chroot: str, service: str) -> None:
        """Update the file if it is outdated or lost. There is no fsync, which could block the supervisor."""
        state = ApplicationState(phase, self._run, self._target, chroot, service)
        try:
            if state != self._written or not path_exists(self._path):
                with replacing(self._path, sync=False) as file:
                    file.write(state.encode())
        except OSError as error:
            if not self._is_failing:
                log.warning(
                    "cannot write %s: %s; retrying. Until then, `synod stoppable --reserve` counts this machine as starting",
                    self._path,
                    error.strerror,
                )
            self._is_failing = True
            with contextlib.suppress(OSError):
                self._path.unlink()
        else:
            self._written, self._is_failing = state, False
