"""Print what a `DistributedSystem` has stored, and then write until the power fails.

    python power_writer.py NAME --cell HOSTS
    python power_writer.py NAME --data-dir FOLDER

Each line of the output is a JSON object. The first has the `stored` keys and a new fencing `token`. Each later line has
an acknowledged `key`, or a `token` that the cell has granted.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import sys
import threading
import traceback

import synod

PATIENCE_S = 60


def report(**fields):
    """Print a line with one system call, so that neither a thread nor a kill can split it."""
    os.write(sys.stdout.fileno(), f"{json.dumps(fields)}\n".encode())


def open_system(options):
    """Return the system and its contents, once the cell has started."""
    place = {"cell": options.cell} if options.cell else {"data_dir": options.data_dir}
    while True:
        with contextlib.suppress(synod.Unavailable):
            system = synod.DistributedSystem(
                ["a", "b", "c"], join=False, request_timeout=PATIENCE_S, lock_timeout=PATIENCE_S, **place
            )
            return system, dict(system.items())


def write_key(system, key):
    system.write(key, key)
    report(key=key)


def write_ballast(system, key):
    """Large writes make the replicas begin new segments of the log, and take snapshots."""
    system.write_many({f"ballast-{number}": "x" * random.randrange(60_000) for number in range(12)})
    write_key(system, key)


def take_lock(system, key):
    with system.lock(key) as lock:
        report(token=lock.fencing_token)


def repeat(step, system, prefix):
    for number in itertools.count():
        with contextlib.suppress(synod.SynodError):  # a machine has lost its power, and the step is not acknowledged
            step(system, f"{prefix}-{number}")


def end_process(failure):
    """A thread that failed alone would silently take its part of the load with it."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="different in each run")
    parser.add_argument("--cell")
    parser.add_argument("--data-dir")
    parser.add_argument("--ballast", action="store_true", help="also write large values")
    options = parser.parse_args()

    system, contents = open_system(options)
    with system.lock(options.name) as lock:
        report(stored=[key for key, value in contents.items() if value == key], token=lock.fencing_token)

    threading.excepthook = end_process
    steps = [write_key, write_key, take_lock]
    if options.ballast:
        steps.append(write_ballast)
    for number, step in enumerate(steps):
        threading.Thread(target=repeat, args=(step, system, f"{options.name}-{number}")).start()
    threading.Event().wait()


if __name__ == "__main__":
    main()
