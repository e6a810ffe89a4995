"""The worker of the soak test. For each line of its input, it works on new keys, and prints how many it has finished."""

import contextlib
import sys
import uuid

import synod


def work_on(system, name):
    with system.lock(f"hosts/{name}"):
        system.write(f"todo/{name}", 1)
        for _ in system.watch(prefix=f"todo/{name}"):
            break
        system.update([f"todo/{name}", "count"], lambda _, count: (None, (count or 0) + 1))
    system.write(f"seen/{name}", name, ttl_s=2)


with synod.DistributedSystem(["a", "b", "c"], cell=sys.argv[1]) as system:
    for _ in sys.stdin:
        finished = 0
        for _ in range(40):
            with contextlib.suppress(synod.SynodError):  # the leader changes meanwhile
                work_on(system, uuid.uuid4().hex)
                finished += 1
        print(finished, flush=True)
