"""A `DistributedSystem` of the previous release and one of this version share values and a data directory."""

import subprocess
import sys

import pytest

import synod
from releases import PREVIOUS
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    SYNOD,
    Site,
)

pytestmark = SIDE_BY_SIDE

VALUES = {"plain": 5, "a/b é": {"list": [1.5, None]}, "bytes": b"\0\xff"}


SYSTEM = f"""
import sys, synod

system = synod.DistributedSystem(["a", "b", "c"], namespace="shop")
for key, value in {VALUES!a}.items():
    for each in ("overwritten", value):
        system.process_request(synod.Request("write", key, each))
print(synod.__version__, flush=True)
for key in sys.stdin:
    print(system.process_request(synod.Request("read", key.strip())).value, flush=True)
"""


def old_system(site):
    words = [sys.executable, "-c", SYSTEM]
    return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **site.options(PREVIOUS))


def read_and_overwrite():
    with synod.DistributedSystem(["a", "b", "c"], namespace="shop") as system:
        assert {key: system.process_request(synod.Request("read", key)).value for key in VALUES} == VALUES
        system.process_request(synod.Request("write", "plain", 6))
        assert system.process_request(synod.Request("read", "plain")).value == 6


def test_direct_writes_are_shared_with_a_running_system_of_the_previous_release(synod_cell, tmp_path):
    """The old system's znode stays as it was written, and keeps `synod state` from deleting the values."""
    site, cell = Site(tmp_path, SYNOD_CELL=synod_cell.hosts), synod_cell.connect_blocking()
    clients = "/state/system:shop/clients"
    with old_system(site) as old:
        assert old.stdout.readline() == f"{PREVIOUS}\n"
        [name] = cell.children(clients)
        entry = cell.get(f"{clients}/{name}")
        read_and_overwrite()
        with pytest.raises(AssertionError, match="in use by 1 "):
            site.run(NEW, *SYNOD, "state", "system:shop", "--delete", "--yes")
        assert cell.get(f"{clients}/{name}") == entry
        assert old.communicate("plain\n")[0] == "6\n"


NODES = """
import sys, synod

before, added, removed = sys.argv[1].split(), sys.argv[2], sys.argv[3]
with synod.DistributedSystem(before, data_dir="data") as system:
    print(system.process_request(synod.Request("read", "writer")).value)
    system.process_request(synod.Request("write", "writer", synod.__version__))
    system.add_node(added)
    system.remove_node(removed)
"""


def test_a_data_directory_whose_nodes_have_changed_opens_in_the_other_version(tmp_path):
    """Each added name sorts first, so only `nodes.json` can tell which replica belongs to a name."""
    site = Site(tmp_path)
    assert site.run(PREVIOUS, "-c", NODES, "x y z", "b", "y") == "None\n"
    assert (tmp_path / "data" / "nodes.json").exists()
    assert site.run(NEW, "-c", NODES, "b x z", "a", "x") == f"{PREVIOUS}\n"
    assert site.run(PREVIOUS, "-c", NODES, "a b z", "A", "z") == f"{NEW}\n"
