"""Caps the number of clients below the open-file limit, because a replica that cannot open its log files must stop."""

import logging
from typing import Final

from synod.runtime.platform import open_files_limit

logger = logging.getLogger("synod.server")

RESERVED: Final = 1024
"""Descriptors kept for the log, snapshots, peers and HTTP, and for connections that are accepted only to be refused. If the
limit is low, half of it is kept."""


def connections_max(wanted: int) -> int:
    """The number of clients that may connect: `wanted`, or fewer if the limit of open files is too low for that."""
    limit = open_files_limit()
    if limit is None:
        return wanted
    available = max(limit // 2, limit - RESERVED)
    if available < wanted:
        logger.info(
            "the open file limit allows only %d client connections instead of %d. Raise the limit of %d files with "
            "ulimit -n, or with LimitNOFILE in the systemd unit",
            available,
            wanted,
            limit,
        )
    return min(wanted, available)
