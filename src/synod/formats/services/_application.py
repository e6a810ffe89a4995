"""The file in which `synod run --join` tells its replica whether the machine serves the application."""

import enum
from typing import Final, NamedTuple

from synod.formats import compact_json, read_object, text_of

APPLICATION_VARIABLE: Final = "_SYNOD_APPLICATION"
"""Has `RUN:PATH` for the replica of a machine that runs instances: the current `run`, and the path of the file."""


class ApplicationPhase(enum.StrEnum):
    """An application that fails counts as starting, because its supervisor keeps retrying."""

    STARTING = "starting"
    SERVING = "serving"
    STOPPING = "stopping"


class ApplicationState(NamedTuple):
    """The application of one machine.

    Attributes:
        phase: whether it serves.
        run: a random id of the supervisor's process. The file outlasts that process.
        target: the `module:attribute` of `synod run`.
        chroot: that of the instances.
        service: the name of the service; empty if no instance has ever loaded the target.
    """

    phase: ApplicationPhase = ApplicationPhase.STARTING
    run: str = ""
    target: str = ""
    chroot: str = ""
    service: str = ""

    def encode(self) -> bytes:
        """Return the contents of the file."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, data: bytes) -> ApplicationState:
        """Read the file's contents. Raise `ValueError` if they are something else."""
        fields = read_object(data)
        return cls(ApplicationPhase(text_of(fields, "phase")), *(text_of(fields, key) for key in cls._fields[1:]))
