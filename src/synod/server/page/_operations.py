"""Adds up what the workers of a namespace report about their operations, and turns the reports into Prometheus samples.

The samples keep the workers apart, for the reason that `_traffic` gives.
"""

from collections.abc import Iterable, Sequence
from urllib.parse import unquote

from synod.formats.state import OPERATION_BOUNDS_S, OperationCounts, WorkerLoad, WorkerRegistry

from ._authorized_view import AuthorizedView, Document, text
from ._state import STATE
from ._time_slice import TimeSlice
from ._traffic import health_samples, label_text, latency_samples, outcome_samples, summary_of


def operations_of(loads: Iterable[WorkerLoad]) -> Document:
    """Return a namespace's `traffic`, which is None without counts, and its `operations`, the busiest first."""
    operations = [operation for load in loads for operation in load.operations]
    by_name: dict[str, list[OperationCounts]] = {}
    for operation in operations:
        by_name.setdefault(operation.name, []).append(operation)
    rows = [{"name": name, "workers": len(parts), **_summary(parts)} for name, parts in sorted(by_name.items())]
    return {
        "traffic": _summary(operations) if operations else None,
        "operations": sorted(rows, key=lambda row: (-row["rate"], -row["requests"])),
    }


def _summary(operations: Sequence[OperationCounts]) -> Document:
    summary = summary_of(operations, OPERATION_BOUNDS_S)
    del summary["restarts"], summary["restart_rate"]
    return summary


async def worker_samples(view: AuthorizedView, namespaces: Iterable[Document]) -> dict[str, list[str]]:
    """Return the lines of each metric of the workers, from their current reports.

    The namespace is in the label `service`, as for its state. A scrape job on Kubernetes has its own label `namespace`.
    """
    requests, seconds, workers = list[str](), list[str](), list[str]()
    time_slice = TimeSlice()
    for namespace in namespaces:
        name, chroot = namespace["name"], namespace["chroot"]
        of_namespace = {"service": name, "chroot": chroot}
        workers += health_samples("synod_workers", of_namespace, namespace["workers"])
        registry = WorkerRegistry(f"{text(view.chroot)}{chroot}{text(STATE)}/{name}/workers")
        for worker in namespace["workers"]:
            load = view.record(f"{registry.loads}/{worker['name']}".encode(), WorkerLoad.decode)
            process = unquote(worker["name"])  # begins with the name that `synod services` shows
            for operation in load.operations if load else ():
                labels = label_text(of_namespace | {"process": process, "operation": operation.name})
                requests += outcome_samples("synod_operation_requests", labels, operation.total)
                seconds += latency_samples("synod_operation_seconds", labels, operation.total, OPERATION_BOUNDS_S)
            await time_slice.checkpoint()
    return {"synod_operation_requests": requests, "synod_operation_seconds": seconds, "synod_workers": workers}
