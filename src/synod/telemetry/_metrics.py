"""The table of all metrics, from which the manual's list is generated. Every name gets the prefix `synod.`.

To keep cardinality low, no attribute contains a key or an ID. `once` and `leader` jobs have no metrics or spans of their
own. Individual client operations have no spans, because they are frequent, and a span costs far more than a metric.
"""

from typing import Final, Literal, NamedTuple


class Metric(NamedTuple):
    """One metric.

    Attributes:
        kind: of the instrument.
        unit: as OpenTelemetry writes it.
        attributes: the names of its attributes.
        what: one line for people.
    """

    kind: Literal["counter", "gauge", "histogram"]
    unit: str
    attributes: tuple[str, ...]
    what: str


METRICS: Final = {
    "client.operation.duration": Metric(
        "histogram", "s", ("operation", "error.type"), "from the call of an operation to its response"
    ),
    "client.sessions.expired": Metric("counter", "{session}", (), "sessions that expired, with their locks"),
    "lock.wait": Metric("histogram", "s", ("namespace", "error.type"), "how long `acquire` took"),
    "lock.hold": Metric("histogram", "s", ("namespace",), "how long a lock was held"),
    "lock.lost": Metric("counter", "{lock}", ("namespace",), "locks that were lost before their release"),
    "limit.wait": Metric("histogram", "s", ("limit",), "how long `take` waited for permits"),
    "limit.permits": Metric("counter", "{permit}", ("limit",), "permits that were taken"),
    "request.duration": Metric(
        "histogram", "s", ("service", "synod.instance", "outcome"), "from a request until the response headers arrive"
    ),
    "request.attempts": Metric(
        "histogram", "{attempt}", ("service", "outcome"), "instances that were tried for a request"
    ),
    "transaction.restarts": Metric(
        "counter", "{restart}", ("service", "reason"), "handlers that ran again, after `contention` or a `conflict`"
    ),
    "view.keys": Metric("gauge", "{key}", ("service",), "keys in this process's copy for `Service.view`"),
    "view.size": Metric("gauge", "By", ("service",), "bytes that the tables of that copy occupy"),
    "job.duration": Metric("histogram", "s", ("synod.job", "outcome"), "how long a run of a job took"),
    "job.lateness": Metric("histogram", "s", ("synod.job",), "how long after its time a run began"),
    "job.skipped": Metric("counter", "{tick}", ("synod.job", "reason"), "scheduled runs that were skipped"),
    "clock.offset": Metric("histogram", "s", (), "how far this machine's clock is from the cell's"),
}

ATTRIBUTES: Final = {
    "namespace": "The lock's path without its last part: `/locks` for `/locks/report`.",
    "limit": "The rate limit's path.",
    "error.type": "The exception's class. The attribute is absent if there was no error.",
    "outcome": (
        "For a request, `2xx` to `5xx`, or the exception's class. For a job, `done`, `failed` or `interrupted`."
    ),
    "synod.job": "The job's name. It has a prefix because Prometheus overwrites the label `job`.",
    "synod.instance": "The instance that was called. It has a prefix because Prometheus overwrites the label `instance`.",
}
"""The attributes whose names do not explain them."""
