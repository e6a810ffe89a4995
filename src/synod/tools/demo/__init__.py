"""`synod demo`: run a cell and three instances of a small service under load, restart one, kill two processes, and audit.

Start with `_app`: it is the service, written as a user of the framework would write it. `_run` starts all processes, and `_load`
sends the requests. `_history` records the requests and responses. `audit`, a separate process, compares that history with the
state in the cell. Each item stores a hash chain over its writes, so the audit finds a lost or repeated write even if the stock
happens to be right.

The clients discover the instances and balance the load with `synod.Transport`. `synod run` starts and restarts each instance, and
immediately releases the keys of an instance that was killed.
"""

lazy from ._processes import Replicas
lazy from ._run import run

__all__ = ["Replicas", "run"]
