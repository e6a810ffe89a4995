"""Reads and writes znodes with kazoo, which is the same for every release."""

import contextlib
import hashlib

from kazoo.client import KazooClient
from kazoo.protocol.serialization import Create2, long_struct
from kazoo.security import OPEN_ACL_UNSAFE

from _waiting import PATIENCE_S

SESSION_S = 30


@contextlib.contextmanager
def connected(hosts, *logins, timeout=SESSION_S, **options):
    """Yield a client that has logged in with each `name:password`."""
    client = KazooClient(hosts, timeout=timeout, auth_data=[("digest", login) for login in logins], **options)
    client.start(PATIENCE_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def znodes_below(client, path):
    """Return the value, ACL and `Stat` of a znode and its descendants, by path. A long value is replaced by its hash."""
    value, stat = client.get(path)
    acl = [[entry.perms, *entry.id] for entry in client.get_acls(path)[0]]
    shown = hashlib.sha256(value).hexdigest() if stat.dataLength > 32 else repr(value)
    found = {path: {"value": shown, "acl": acl, "stat": stat._asdict()}}
    for child in client.get_children(path):
        found |= znodes_below(client, f"{path}/{child}")
    return found


class _CreateContainer(Create2):
    type = 19


class _CreateWithTtl(Create2):
    type = 21
    ttl_ms = 0

    def serialize(self):
        return super().serialize() + long_struct.pack(self.ttl_ms)


def create_container(client, path, value=b""):
    _send(client, _CreateContainer(path, value, OPEN_ACL_UNSAFE, 4))


def create_with_ttl(client, path, ttl_ms):
    request = _CreateWithTtl(path, b"", OPEN_ACL_UNSAFE, 5)
    request.ttl_ms = ttl_ms
    _send(client, request)


def _send(client, request):
    """Send a request for which kazoo has no method."""
    result = client.handler.async_result()
    client._call(request, result)
    result.get(timeout=PATIENCE_S)
