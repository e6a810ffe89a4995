"""The Overview's summary of services, workers and jobs: a few rows of each list, those with problems first."""

from collections.abc import Sequence
from typing import Final

from synod.base._internal import natural_order

from ._authorized_view import Document

ROWS_MAX: Final = 5

_JOB_FIELDS: Final = ("app", "title", "chroot", "state", "condition", "began_ms")


def summarize(*, services: list[Document], jobs: list[Document], namespaces: Sequence[Document] = ()) -> Document:
    """Return the summary, given the rows of the Services tab and of the Jobs tab."""
    return {
        "services": _first([*map(_service, services)]),
        "namespaces": _first([_namespace(namespace) for namespace in namespaces if _is_in_use(namespace)]),
        "jobs": _first([*map(_job, jobs)]),
    }


def traffic_rows(services: list[Document]) -> list[Document]:
    """Return what the graphs need of each service or namespace that has reported requests."""
    reporting = [one for one in services if one.get("routes") or one.get("operations")]
    return [{field: one.get(field) for field in ("name", "chroot", "traffic")} for one in reporting]


def _first(rows: list[Document]) -> Document:
    return {"count": len(rows), "rows": sorted(rows, key=lambda row: row["is_healthy"])[:ROWS_MAX]}


def _service(service: Document) -> Document:
    instances = service["instances"]
    serving = sum(instance["health"] == "serving" for instance in instances)
    return {
        "name": service["name"],
        "chroot": service.get("chroot"),
        "instances": len(instances),
        "serving": serving,
        "is_down": service["is_down"],
        "versions": sorted({instance["version"] for instance in instances if instance["version"]}, key=natural_order),
        "is_healthy": 0 < serving == len(instances) and not service["free"],
    }


def _is_in_use(namespace: Document) -> bool:
    return bool(namespace["workers"] or namespace["unserved_callers"])


def _namespace(namespace: Document) -> Document:
    workers = namespace["workers"]
    serving = sum(worker["health"] == "serving" and not worker["failing"] for worker in workers)
    return {
        "name": namespace["name"],
        "chroot": namespace["chroot"],
        "workers": len(workers),
        "serving": serving,
        "versions": sorted({worker["version"] for worker in workers if worker["version"]}, key=natural_order),
        "is_healthy": serving == len(workers) and not namespace["unserved_callers"],
    }


def _job(job: Document) -> Document:
    is_healthy = not job["condition"] and job["state"] not in ("failed", "interrupted")
    return {field: job.get(field) for field in _JOB_FIELDS} | {"is_healthy": is_healthy}
