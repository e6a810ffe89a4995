"""Derives the costs that `synod plan` assumes from the stored results, and writes them as a module of synod."""

import json
from collections.abc import Mapping
from decimal import ROUND_CEILING, Context
from typing import Final

from bench._rows import VALUE_BYTES
from bench._state_limits import STATE_BYTES
from synod.core.paxos import PaxosOptions

from ._cell import LOADS
from ._results import Part, release

PLAN_COSTS: Final = "src/synod/tools/plan/_measured.py"
_LEADER_SHARE: Final = 0.4
"""The leader's part of the CPU time that three replicas spend on a write."""
_MARGIN: Final = 1.05
"""A plan errs on the safe side."""
_MODULE: Final = '''\
"""The measured costs of a replica. `make figures-render` generates this module from bench/results: do not edit it."""

from typing import Final

RELEASE: Final = {release}
PROCESSOR: Final = {processor}
"""What was measured, and where."""

SLOT_US: Final = {slot_us}
WRITE_US: Final = {write_us}
READ_US: Final = {read_us}
"""CPU time of the leader for a slot, for a write, and for a read by one of its own clients."""

BYTE_US: Final = {byte_us}
MEASURED_VALUE_BYTES: Final = {value_bytes}
"""CPU time of the leader for each byte of a written value beyond the size with which `WRITE_US` was measured."""

PURE_PYTHON_FACTOR: Final = {pure_python}
"""CPU time of a write in pure Python, relative to the compiled build."""

OWN_MS: Final = {own_ms}
"""Latency of a lone write without TLS and without network delay."""

EMPTY_BYTES: Final = {empty_mib:.0f} << 20
ZNODE_BYTES: Final = {znode_bytes:.0f}
RECORD_BYTES: Final = {record_bytes:.0f}
SESSION_BYTES: Final = {session_bytes:.0f}
"""Memory of an empty replica, for each znode and each record of a service besides the value, and for a session without TLS."""
'''


def plan_costs(parts: Mapping[str, Part]) -> str:
    """Return the text of `PLAN_COSTS`."""
    cell, memory = parts["cell"], parts["memory"]
    lone, batched, _, reads, _, large = LOADS

    def cpu_us(title: str) -> float:
        """Three replicas usually spend more with TLS."""
        return max(cell.median(f"{title}: {system}", "cost_us") for system in ("synod", "Without TLS"))

    def byte_us(system: str) -> float:
        large_us, small_us = (cell.median(f"{row.title}: {system}", "cost_us") for row in (large, batched))
        return (large_us - small_us) / (large.value_bytes - VALUE_BYTES)

    empty_mib = memory.median("empty: synod", "mib")
    tree_bytes = (memory.median("large: synod", "mib") - empty_mib) * 2**20 - PaxosOptions().cache_bytes_max
    costs = {
        "slot_us": _LEADER_SHARE * cpu_us(lone.title),
        "write_us": _LEADER_SHARE * cpu_us(batched.title),
        "read_us": cpu_us(reads.title),
        "byte_us": _LEADER_SHARE * max(byte_us("synod"), byte_us("Without TLS")),
        "own_ms": 1_000 / cell.median(f"{lone.title}: Without TLS"),
        "empty_mib": empty_mib,
        "znode_bytes": tree_bytes / memory.median("large: synod", "znodes") - VALUE_BYTES,
        "record_bytes": memory.median("key", "bytes") - STATE_BYTES,
        "session_bytes": memory.median("plaintext session", "bytes"),
    }
    return _MODULE.format(
        release=json.dumps(release({"cell": cell, "memory": memory})),
        processor=json.dumps(cell.conditions["machine"]["cpu"]),
        value_bytes=VALUE_BYTES,
        pure_python=round(cell.ratio(f"{batched.title}: Pure Python", f"{batched.title}: synod", "cost_us"), 1),
        **{name: _rounded_up(_MARGIN * cost) for name, cost in costs.items()},
    )


def _rounded_up(value: float) -> float:
    """Keep two digits."""
    return float(Context(prec=2, rounding=ROUND_CEILING).create_decimal_from_float(value))
