"""What an operator must still do after a command that ends access. "End access" in the security page has the same steps."""

from __future__ import annotations

import sys

from synod.client import find_credentials


def say_after_revocation(name: str) -> None:
    """Say what a removed user, or the holder of a revoked token, can still do."""
    sys.stderr.write(
        "the replicas now close the connections that used a revoked token. A replica or edge site of 0.9.0 or older "
        f"keeps them until you restart it. If {name} could read /shards and you do not trust whoever had its token, "
        "restart your services' instances too, because they accept its calls until then.\n"
    )


def say_after_narrowing(name: str) -> None:
    """Say what a user can still do with what it has read under its former rights."""
    sys.stderr.write(
        f"a session of {name} expires if it has a lock that these rights do not permit. If {name} may no longer read "
        "a service's znodes, restart that service's instances, because they accept its calls until then.\n"
    )


def say_after_machine_left(hosts: str, id_: int) -> None:
    """Say that the files of a replica's former machine are still a login, unless the cell has no certificates."""
    credentials = find_credentials(hosts)
    if not credentials.has_tls:
        return
    rotation = 'rotate the secret (see "End access" in the manual\'s security page)'
    if credentials.is_from_secret:
        files, cure = "the secret and the data directory", rotation
    else:
        files = "the certificate and the data directory"
        cure = f"replace the CA with `synod certs new-ca`, or in a cell that uses --join, {rotation}"
    sys.stderr.write(
        f"a machine that replica {id_} has left can still log in and write. Delete {files} there, and all copies. "
        f"If you cannot, or do not trust that machine, {cure}.\n"
    )
