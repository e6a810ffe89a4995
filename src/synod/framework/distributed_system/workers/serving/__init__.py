"""The worker's side.

Its modules, from the outside in:

    `_process`     starts, drains and stops the workers of this process
    `_sigterm`     catches SIGTERM in this process, but not in its forked children
    `_worker`      one worker's port, and its entry in the registry
    `_shared`      what that worker's connections share
    `_connection`  one caller's connection
    `_exchange`    one request on it: take a slot, lock the key, and run
    `_hung`        logs the handlers that seem to hang
    `_statistics`  counts the requests for operators
    `_runner`      calls the handler in a thread or a task
"""

lazy from ._process import OwnWorkers

__all__ = ["OwnWorkers"]
