"""Shared by the tests of keys: the ways in which a key gets its state."""

import json
from uuid import UUID

import synod
from framework.state.state_commands import run as command


def add_one():
    item = synod.state()
    item["stock"] = item.get("stock", 0) + 1
    return item["stock"]


def posted(client, path):
    with client:
        return client.post(path).json()


def imported(*keys, name="shop", code=0):
    lines = "".join(json.dumps({"key": key, "state": {"stock": 7}}) + "\n" for key in keys)
    return command("state", name, "--import", "-", stdin=lines, code=code).stderr


ID = UUID("6f9619ff-8b86-4011-b42d-00c04fc964ff")


def called(client, value):
    with client:
        return client.portal.call(client.add.__call__, value)
