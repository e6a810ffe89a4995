"""The reports that callers and instances write while someone is looking, and those of supervisors.

/callers/SERVICE             a `ReportRequest`, which a replica writes
/callers/SERVICE/c-NUMBER    a `CallerReport`
/callers/SERVICE/i-INSTANCE  an `InstanceReport`
/refusals/RANDOM             a `Refusal`, whether or not someone is looking
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from synod.formats import TEXT_CHARS_MAX, compact_json, number_of, objects_of, read_object, text_of

from ._traffic import ContendedKey, RouteCounts

REFUSALS_PATH: Final = "/refusals"

REQUESTS_MAX: Final = 10
"""Number of keys with requests in flight that are reported, and that are shown for a service."""

_IN_FLIGHT_MAX: Final = 1 << 31
"""More requests than any caller has in flight."""


class ReportRequest(NamedTuple):
    """Asks for reports.

    Attributes:
        share: of the callers that should report.
        every_s: the pause between two reports of an instance; 0 asks for none.
        is_scraped: whether Prometheus reads the reports. Instances then report without a time limit.
    """

    share: float = 0.0
    every_s: float = 0.0
    is_scraped: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return json.dumps({name: value for name, value in self._asdict().items() if value is not False}).encode()

    @classmethod
    def decode(cls, data: bytes) -> ReportRequest:
        """Read a request. Any other value asks for nothing."""
        try:
            fields = read_object(data)
        except ValueError:
            return cls()
        share, every_s = (float(number_of(fields.get(key), 0)) for key in ("share", "every_s"))
        return cls(share, every_s, fields.get("is_scraped") is True)


class CallerReport(NamedTuple):
    """For each instance by name, a caller's requests in flight, and whether the caller avoids the instance."""

    instances: Mapping[str, tuple[int, bool]]

    def encode(self) -> bytes:
        """Return the value of the znode."""
        pairs = {name: [count, int(is_avoided)] for name, (count, is_avoided) in self.instances.items()}
        return compact_json({"instances": pairs})

    @classmethod
    def decode(cls, data: bytes) -> CallerReport:
        """Read the valid parts of a report. Raise `ValueError` if it is not a JSON object."""
        instances = read_object(data).get("instances")
        pairs = instances.items() if isinstance(instances, dict) else ()
        return cls({name: (pair[0], pair[1] == 1) for name, pair in pairs if _is_pair(pair)})


def _is_pair(pair: object) -> bool:
    return (
        isinstance(pair, list)
        and len(pair) == 2
        and all(type(number) is int and 0 <= number < _IN_FLIGHT_MAX for number in pair)
    )


class Refusal(NamedTuple):
    """Why the `synod run` with this process id serves no requests.

    `service` is empty if the name is unknown. `refused` counts the 503s of the supervisor since its start, without those
    for health checks. `address` is its public port as `IP:PORT`, or `:PORT` on all addresses, and is empty until that
    port is open. `is_out_of_memory` says that the kernel has killed the
    latest instance for lack of memory.
    """

    host: str
    pid: int
    reason: str
    service: str = ""
    refused: int = 0
    address: str = ""
    is_out_of_memory: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode."""
        fields = self._asdict()
        if not self.is_out_of_memory:
            del fields["is_out_of_memory"]
        return compact_json(fields)

    @classmethod
    def decode(cls, data: bytes) -> Refusal:
        """Read a report. Raise `ValueError` if the value is something else."""
        fields = read_object(data)
        host, reason = (text_of(fields, key)[:TEXT_CHARS_MAX] for key in ("host", "reason"))
        if not host or not reason or type(pid := fields.get("pid")) is not int:
            raise ValueError("not a supervisor's report")
        refused = max(0, int(number_of(fields.get("refused"), 0)))
        service, address = text_of(fields, "service"), text_of(fields, "address")
        return cls(host, pid, reason, service, refused, address, fields.get("is_out_of_memory") is True)


class BusyKey(NamedTuple):
    """A key with requests in flight. `method`, `since` and `age` describe the oldest request; times are in seconds.

    `path` is that of the request if its key is a generated one, which means nothing to an operator.
    """

    key: str
    method: str
    since: float
    age: float
    running: float
    waiting: float
    path: str = ""


class InstanceReport(NamedTuple):
    """An instance's requests per second, its requests in flight, the number of their keys, and what `_traffic` describes."""

    rate: float
    running: float
    waiting: float
    keys: float
    requests: Sequence[BusyKey]
    has_stalled: bool
    public_address: str
    routes: Sequence[RouteCounts] = ()
    contended: Sequence[ContendedKey] = ()

    def encode(self) -> bytes:
        """Return the value of the znode."""
        fields: dict[str, Any] = self._asdict() | {"requests": [request._asdict() for request in self.requests]}
        for request in fields["requests"]:
            if not request["path"]:
                del request["path"]
        for name in ("routes", "contended"):
            if rows := fields.pop(name):
                fields[name] = [row._asdict() for row in rows]
        for route in fields.get("routes", ()):
            for name in ("causes", "dropped_writes"):
                if not route[name]:
                    del route[name]
        return compact_json(fields)

    @classmethod
    def decode(cls, data: bytes) -> InstanceReport:
        """Read the valid parts of a report. Raise `ValueError` if it is not a JSON object."""
        fields = read_object(data)
        rate, running, waiting, keys = (
            max(0, number_of(fields.get(key), 0)) for key in ("rate", "running", "waiting", "keys")
        )
        requests = [
            BusyKey(
                text_of(request, "key"),
                text_of(request, "method"),
                **{key: number_of(request.get(key), 0) for key in ("since", "age", "running", "waiting")},
                path=text_of(request, "path"),
            )
            for request in objects_of(fields, "requests")[:REQUESTS_MAX]
        ]
        has_stalled = fields.get("has_stalled") is True
        address, routes, contended = (
            text_of(fields, "public_address"),
            RouteCounts.all_in(fields),
            ContendedKey.all_in(fields),
        )
        return cls(rate, running, waiting, keys, requests, has_stalled, address, routes, contended)
