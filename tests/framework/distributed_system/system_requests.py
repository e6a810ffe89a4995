"""The requests that tests send to a `DistributedSystem` with named nodes."""

from synod import Request


def write(system, key, value):
    return system.process_request(Request("write", key, value))


def read(system, key):
    return system.process_request(Request("read", key))
