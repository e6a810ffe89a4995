"""`synod torment`: injects faults into real processes, and checks what the clients saw.

It starts a cell of real replicas on a private network and runs client workloads against it. A seed decides which replicas are
killed, paused, partitioned, delayed or given disk errors. At the end all faults are healed, and the recorded history is checked
against the cell's guarantees.

Start with `_run`: one run from an empty directory to the verdict.

- `_plan` draws the faults, and `_nemesis` injects them into the `_replicas` and the `_network`, which is a proxy
  (`_fault_proxy`) or network namespaces (`_namespaces`). `_operator` changes the membership, and `_renewals` the certificates.
- `_launch` starts a replica with private `_clocks` and `_hostnames`, and with an undo log for a simulated `_power_cut`.
- `_workloads` has the clients, and `_history` their log. `_checker` checks it, partly with the simulator's checkers, and `_report`
  prints the verdict. The checker needs only the history, so `synod torment --check FILE` can repeat the check.
"""

lazy from ._checker import Finding, Verdict, check_history
lazy from ._fault_proxy import FaultProxy
lazy from ._history import History, Record, Recorded, read_history
lazy from ._namespaces import NetworkNamespaces, why_no_namespaces
lazy from ._network import CLIENTS, Addresses, Network
lazy from ._plan import FAULTS, Planned, draw_plan
lazy from ._run import Options, command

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
