"""The deterministic simulator: a whole cell, with its disks, network and clients, in one thread on virtual time.

It runs the server's own `Replica`, `Store`, `Tree` and disk jobs. A seed decides every delay and fault, so any failure can be
replayed exactly. Start with `_world.run_seed`.

    the run            _world (event queue and phases), _plan, _outcome, _command
    the cell           _machine, _disk_thread, _network, _disk_checks, _client_links, _restored
    clients            _clients, _workloads, _quota_workload, _forged_records
    faults             _faults, _data_loss, _replacements, _scenarios, _operator
    checks per step    _monitor (the specification), _oracles, _durability
    checks at the end  _history_checks, _recovery_checks
    history checkers   _linearizability, _serializability, _lock_watch_checkers, _acl_checker
    application code   _processes, _loop, _app_threads, _app_sockets

The history checkers are pure functions. `synod torment` uses them too, and they also work on your own histories.
"""

lazy from ._command import command
lazy from ._linearizability import NEVER, STEPS_MAX, Attempt, explain, linearizable, witnessed
lazy from ._lock_watch_checkers import Holding, Seen, exclusive, watches_ordered
lazy from ._oracles import Oracles
lazy from ._outcome import Outcome, Violation
lazy from ._plan import FAULTS, Plan
lazy from ._processes import Found, Process, Scenario, Simulation, check, run
lazy from ._world import World, never_fired, run_seed, summary

__all__ = [
    "FAULTS",
    "NEVER",
    "STEPS_MAX",
    "Attempt",
    "Found",
    "Holding",
    "Oracles",
    "Outcome",
    "Plan",
    "Process",
    "Scenario",
    "Seen",
    "Simulation",
    "Violation",
    "World",
    "check",
    "command",
    "exclusive",
    "explain",
    "linearizable",
    "never_fired",
    "run",
    "run_seed",
    "summary",
    "watches_ordered",
    "witnessed",
]
