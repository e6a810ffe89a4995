"""The README's paragraph and chart, which repeat the headline figures of the performance page."""

from collections.abc import Mapping
from typing import Final

from bench._overload_load import PATIENCE_S
from bench._report import two_digits

from ._cell import SYSTEMS
from ._chart import Panel, chart
from ._overload import LOADS, OURS, WAITING
from ._results import Part, release

CHART: Final = "docs/images/performance.svg"
PARAGRAPH: Final = """\
These figures are for the [compiled build](docs/operations/deploy.md#choose-a-build) of {release}, which `pip install .` does not give you.
With everything on {cores} cores, three instances and three replicas serve {transfers} transfers like the one above per second. On one
PostgreSQL server, the same route serves {orm} with SQLAlchemy, and {sql} with plain SQL. synod stores three copies of the data, and that server stores one.

synod is slower than plain SQL in almost every test of tables. It is also slower than SQLAlchemy for sign-ups with a unique address, and for some transactions with queries.

`DistributedSystem.read` is linearizable, and costs {read} µs of CPU time. With `max_age=1`, it costs {cached_read} µs, and is at most 1 s stale.

With TLS, the replicas alone commit {writes} durable writes per second from 64 clients, where ZooKeeper commits {zookeeper}. Writes resume {killed} s after the
leader is killed, or {frozen} s after it freezes. With default timeouts, a dead holder's lock is free after {lock} s.

Under an overload of {load} times what its threads can handle, a FastAPI route still serves {in_time} requests per second within {patience} s. Under plain
uvicorn, it serves {uvicorn_in_time}. See [performance](docs/reference/performance.md).

![Throughput, failover time and memory of synod and its peers]({chart})"""


def headline(parts: Mapping[str, Part]) -> dict[str, str]:
    """Return the fields of `PARAGRAPH`."""
    overload, fastapi = parts["overload"], WAITING[0]
    figures = {
        "transfers": parts["tables"].median("Transfer among 1,000 records: Tables in the cell"),
        "sql": parts["tables"].median("Transfer among 1,000 records: SQL"),
        "orm": parts["tables"].median("Transfer among 1,000 records: SQLAlchemy"),
        "read": parts["reads"].median("`read`", "cpu_us"),
        "cached_read": parts["reads"].median("`read` with `max_age=1`", "cpu_us"),
        "writes": parts["cell"].median("Writes, 64 clients: synod"),
        "zookeeper": parts["cell"].median("Writes, 64 clients: ZooKeeper"),
        "killed": parts["leader"].median("killed: synod", "seconds"),
        "frozen": parts["leader"].median("frozen: synod", "seconds"),
        "lock": parts["lock"].median("holder", "seconds"),
        "in_time": overload.median(fastapi.case(OURS, max(LOADS))),
        "uvicorn_in_time": overload.median(fastapi.case(fastapi.peer, max(LOADS))),
    }
    cores = str(parts["cell"].conditions["machine"]["cores"])
    conditions = {"chart": CHART, "cores": cores, "load": f"{max(LOADS):g}", "patience": f"{PATIENCE_S:g}"}
    return conditions | {"release": release(parts)} | {name: two_digits(value) for name, value in figures.items()}


def readme_chart(parts: Mapping[str, Part]) -> str:
    def systems(part: str, row: str, figure: str = "rate") -> dict[str, float]:
        return {name: parts[part].median(f"{row}: {name}", figure) for name in SYSTEMS}

    def rates(part: str, cases: Mapping[str, str]) -> dict[str, float]:
        return {label: parts[part].median(case) for label, case in cases.items()}

    locks = {"synod.Service": "usual: Service, TLS", "No lock": "usual: bare", "Redis lock": "usual: redis-py"}
    stores = {
        "synod, 3 copies": "State in the cell",
        "Redis INCR, 1 copy": "Redis, `INCR` without synod",
        "PostgreSQL, 1 copy": "PostgreSQL, upsert without synod",
        "Restate, 1 copy": "Restate",
    }
    rate, keys = "Writes per second; higher is better", parts["memory"].median("filled: synod", "znodes")
    panels = [
        Panel("Durable writes with TLS, 1 client", rate, systems("cell", "Writes, 1 client")),
        Panel("Durable writes with TLS, 64 clients", rate, systems("cell", "Writes, 64 clients")),
        Panel(
            "Failover when the leader is killed",
            "Seconds, median; lower is better",
            systems("leader", "killed", "seconds"),
        ),
        Panel(f"Memory with {keys:,.0f} keys", "MiB per server; lower is better", systems("memory", "filled", "mib")),
        Panel("One writer per key, 3 FastAPI instances", rate, rates("keyed", locks)),
        Panel("A durable counter over HTTP, without TLS", rate, rates("state", stores)),
    ]
    machine = parts["cell"].conditions["machine"]
    footnotes = [
        "synod (compiled), ZooKeeper and etcd run three servers each, and sync every write. The Redis lock uses one server that does not sync.",
        f"All servers and the load generator share {machine['cores']} cores ({machine['cpu']}). Measured on {machine['date']}.",
    ]
    return chart(panels, footnotes)
