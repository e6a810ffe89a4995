"""The znode paths and name markers that clients write and that the dashboard and the command line read.

They are stored in the cell, so they must never change. All paths are relative to the client's chroot.
"""

import re
from typing import Final
from urllib.parse import quote

SERVICES_PATH: Final = "/services"
"""`/services/SERVICE/INSTANCE`: the instances that callers balance requests over."""
SHARDS_PATH: Final = "/shards"
"""`/shards/SERVICE`: the instances that own keys, their shard table, and the election of the planner."""
DRAINS_PATH: Final = "/drains"
"""`/drains/SERVICE/INSTANCE`: an operator's request that an instance take no new requests."""
CALLERS_PATH: Final = "/callers"
"""`/callers/SERVICE`: what callers report about the instances of a service."""
INSTANCE_REPORT_PREFIX: Final = "i-"
"""`/callers/SERVICE/i-INSTANCE`: what an instance reports about itself."""
JOBS_PATH: Final = "/jobs"
"""`/jobs/APPLICATION/JOB`: the record of a job's last run."""
SETTINGS_PATH: Final = "/settings"
"""The root of dynamic configuration."""
STATE_PATH: Final = "/state"
"""`/state/SERVICE`: the data of a service's keys, and its stored responses."""
STATE_BUCKETS: Final = tuple(f"{number:02x}" for number in range(256))
"""`/state/SERVICE/keys/BUCKET/KEY`: the keys are spread over these directories, and so are the stored responses."""

LOCK_MARK: Final = "__lock__"
"""In the name of a znode that holds or waits for an exclusive lock, before the sequence number. kazoo uses the same markers."""
READ_LOCK_MARK: Final = "__rlock__"
"""The marker of a shared (read) lock."""
LEASE_MARK: Final = "__lease__"
"""The marker of a semaphore's lease."""


_PLAIN_KEY: Final = re.compile(r"[\w/:~-][\w/:.~-]*", re.ASCII)


def state_znode_name(key: str) -> str:
    """Return the name of the znode that holds a key's state."""
    if _PLAIN_KEY.fullmatch(key):  # most keys, for which `quote` takes five times as long
        return key.replace("/", "%2F").replace(":", "%3A")
    name = quote(key.encode("utf-8", "surrogatepass"), safe="")
    return name if name.strip(".") else f"={name}"  # "", "." and ".." are no names of znodes
