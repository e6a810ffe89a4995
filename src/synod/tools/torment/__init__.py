"""`synod torment`: inject faults into real processes, and check what clients saw.

It starts a cell of real replicas in its own network and lets clients work. A seed decides which replicas are killed,
paused, partitioned, delayed or refused by their disks. At the end all faults are healed, and the recorded history is
checked against the guarantees of the cell.

Read `_run` first: one run from an empty directory to the verdict.

- `_plan` draws the faults, and `_nemesis` injects them into the `_replicas` and the `_network`, which is a proxy
  (`_fault_proxy`) or network namespaces (`_namespaces`).
- `_launch` starts a replica with its own clocks (`_clocks`) and with notes for a simulated power cut (`_power_cut`).
- `_workloads` is the clients, `_history` their log, `_checker` checks it (with checkers that the simulator uses as well), and
  `_report` prints the verdict. The judge knows only the history: `synod torment --check FILE` checks it again.
"""

from __future__ import annotations

from ._checker import Finding, Verdict, check_history
from ._fault_proxy import FaultProxy
from ._history import History, Record, Recorded, read_history
from ._namespaces import NetworkNamespaces, why_no_namespaces
from ._network import CLIENTS, Addresses, Network
from ._plan import FAULTS, Planned, draw_plan
from ._run import Options, command

__all__ = [
    "CLIENTS",
    "FAULTS",
    "Addresses",
    "FaultProxy",
    "Finding",
    "History",
    "Network",
    "NetworkNamespaces",
    "Options",
    "Planned",
    "Record",
    "Recorded",
    "Verdict",
    "check_history",
    "command",
    "draw_plan",
    "read_history",
    "why_no_namespaces",
]
