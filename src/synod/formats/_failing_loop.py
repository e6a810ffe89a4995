"""The report of a process in which a background loop keeps failing."""

from typing import Final, NamedTuple

from ._fields import TEXT_CHARS_MAX, compact_json, read_object, text_of

FAILING_LOOP_PREFIX: Final = "/refusals/loop-"
"""The reports share the directory of the supervisors' reports, which is reserved already. Each decoder rejects the other record."""


class FailingLoop(NamedTuple):
    """A loop and its process. `error` is only the type of the exception, because its text may quote a record."""

    host: str
    pid: int
    what: str
    error: str

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, data: bytes) -> FailingLoop:
        """Read a report. Raise `ValueError` if the value is something else."""
        fields = read_object(data)
        host, what, error = (text_of(fields, key)[:TEXT_CHARS_MAX] for key in ("host", "what", "error"))
        if not host or not what or type(pid := fields.get("pid")) is not int:
            raise ValueError("not the report of a failing loop")
        return cls(host, pid, what, error)
