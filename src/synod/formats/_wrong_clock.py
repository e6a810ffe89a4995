"""The report of a process whose machine has a wrong clock."""

from typing import Final, NamedTuple

from ._fields import TEXT_CHARS_MAX, compact_json, read_object, text_of

WRONG_CLOCK_PREFIX: Final = "/refusals/clock-"
"""See `FAILING_LOOP_PREFIX`."""


class WrongClock(NamedTuple):
    """A machine, and how far its clock was ahead of the agreed time when the process noticed that."""

    host: str
    ahead_s: int

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, data: bytes) -> WrongClock:
        """Read a report. Raise `ValueError` if the value is something else."""
        fields = read_object(data)
        host, ahead_s = text_of(fields, "host")[:TEXT_CHARS_MAX], fields.get("ahead_s")
        if not host or type(ahead_s) is not int:
            raise ValueError("not the report of a wrong clock")
        return cls(host, ahead_s)
