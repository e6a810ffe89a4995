"""Releases since 0.4.0 and this version load each other's pickles of requests, outcomes and errors, as in a task queue."""

import inspect
import typing

import pytest

from releases.processes import NEW, Site, thorough
from synod.service import LockInfo, Node, Page, Request, RequestOutcome, Service, Transport, View

DUMP = """
import pathlib, pickle, synod
from synod.balance import Outcome
from synod.service import NodeError, NodeFailed, NodeLost, NodeRefused, NodeUnreachable

with synod.DistributedSystem(["node1"]) as system, system.get_lock("k"):
    request = synod.Request("write", "k", 6)
    groups = [[request, system.process_request(request)], [system.nodes], [system.locks]]
errors = [kind("no", 409, {}) for kind in (NodeError, NodeFailed, NodeRefused)]
errors += [kind("no", Outcome.REFUSED) for kind in (NodeLost, NodeUnreachable)]
for number, values in enumerate([*groups, errors]):
    pathlib.Path(f"{number}.pickle").write_bytes(pickle.dumps(values))
    for value in values:
        print(type(value).__name__, repr(value))
"""

# Each pickle names another module, and must load in a process that has not used `DistributedSystem`.
LOAD = """
import os, pathlib, pickle, synod.framework.service

for path in sorted(pathlib.Path().glob("*.pickle")):
    if os.fork() == 0:
        for value in pickle.loads(path.read_bytes()):
            assert type(value) is getattr(synod.service, type(value).__name__, type(value))
            print(type(value).__name__, repr(value), flush=True)
        os._exit(0)
    assert os.wait()[1] == 0
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        ("0.4.0", NEW),
        (NEW, "0.4.0"),
        thorough("0.5.0", NEW),
        thorough(NEW, "0.5.0"),
        thorough("0.6.0", NEW),
        thorough(NEW, "0.6.0"),
        thorough("0.7.0", NEW),
        thorough(NEW, "0.7.0"),
        thorough("0.8.0", NEW),
        thorough(NEW, "0.8.0"),
        thorough("0.9.0", NEW),
        thorough(NEW, "0.9.0"),
        ("0.10.0", NEW),
        (NEW, "0.10.0"),
    ],
)
def test_a_pickle_loads_in_the_other_release(writer, reader, tmp_path):
    site = Site(tmp_path)
    written = site.run(writer, "-c", DUMP)
    assert "NodeUnreachable" in written
    assert [path.name for path in tmp_path.glob("*.pickle") if b"distributed_system" in path.read_bytes()] == []
    assert site.run(reader, "-c", LOAD) == written


DUMP_OF_SERVICES = """
import importlib, pathlib, pickle, synod.service as service

mismatch = importlib.import_module("synod.framework.state").StateMismatch
values = [service.Page([1], "next", 0), service.RouteKey(*range(len(service.RouteKey._fields))), mismatch("no")]
values += [service.BadQuery("no"), service.Taken("no"), service.StateChange("/k", {}, "")]
for number, value in enumerate(values):
    pathlib.Path(f"{number}.pickle").write_bytes(pickle.dumps([value]))
    print(type(value).__name__, repr(value))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        ("0.6.0", NEW),
        thorough(NEW, "0.6.0"),
        ("0.7.0", NEW),
        (NEW, "0.7.0"),
        thorough("0.8.0", NEW),
        thorough(NEW, "0.8.0"),
        thorough("0.9.0", NEW),
        thorough(NEW, "0.9.0"),
        ("0.10.0", NEW),
        (NEW, "0.10.0"),
    ],
)
def test_a_pickle_of_a_service_loads_in_the_other_release(writer, reader, tmp_path):
    site = Site(tmp_path)
    written = site.run(writer, "-c", DUMP_OF_SERVICES)
    assert "RouteKey" in written
    assert site.run(reader, "-c", LOAD) == written


DUMP_OF_SHARED_NAMES = """
import pathlib, pickle, synod, synod.service as service

names = "Transport Discovery LoadMeter LoadReports format_report parse_report http_module"
names += " internal_ports_of service_path with_true_end writes_by_method"
values = [getattr(service, name) for name in names.split()] + [synod.state, synod.set_state, synod.renew_state]
for value in values:
    pathlib.Path(f"{value.__name__}.pickle").write_bytes(pickle.dumps(value))
"""

# Each pickle must load in a process that has imported nothing of synod, and in one that has only used `DistributedSystem`.
LOAD_OF_SHARED_NAMES = """
import os, pathlib, pickle

def load_each():
    for path in sorted(pathlib.Path().glob("*.pickle")):
        if os.fork() == 0:
            value = pickle.loads(path.read_bytes())
            import synod, synod.service
            assert value is getattr(synod.service, path.stem, None) or value is getattr(synod, path.stem)
            print(path.stem, flush=True)
            os._exit(0)
        assert os.wait()[1] == 0

load_each()
from synod import DistributedSystem
load_each()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("writer", "reader"), [("0.10.0", NEW), (NEW, "0.10.0")])
def test_a_pickled_class_or_function_of_the_shared_code_loads_in_the_other_release(writer, reader, tmp_path):
    """These were below `framework.service` and `framework.keys` in 0.10.0."""
    site = Site(tmp_path)
    site.run(writer, "-c", DUMP_OF_SHARED_NAMES)
    assert len(site.run(reader, "-c", LOAD_OF_SHARED_NAMES).split()) == 2 * 14


@pytest.mark.parametrize(
    "name",
    [
        "_functions.CallFailed",
        "transactions._savepoint.OwnKey",
        "transactions._borrowing.LenderLost",
        "_function_body.FunctionExited",
    ],
)
def test_an_error_that_has_moved_is_found_under_its_released_name(name, tmp_path):
    module, _, kind = f"synod.framework.service.owned_keys.{name}".rpartition(".")
    script = f"import pickle; print(pickle.loads({f'c{module}{chr(10)}{kind}{chr(10)}.'.encode()!r}).__module__)"
    assert Site(tmp_path).run(NEW, "-c", script).strip() == module


@pytest.mark.parametrize("kind", [Request, RequestOutcome, Node, LockInfo])
def test_a_class_with_a_released_module_name_can_be_inspected(kind):
    """Pydantic and FastAPI resolve a dataclass's annotations in the module that the class names."""
    assert typing.get_type_hints(kind).keys() == kind.__annotations__.keys()
    assert "distributed_system" in inspect.getfile(kind)


@pytest.mark.parametrize("kind", [Request, Transport, Page])
def test_the_source_of_a_class_with_a_released_module_name_is_found(kind):
    assert f"class {kind.__name__}" in inspect.getsource(kind)


def test_the_annotations_of_the_older_modes_can_be_resolved():
    """A service imports these classes only when they are needed."""
    assert typing.get_origin(typing.get_type_hints(Service.view)["return"]) is View
    assert typing.get_type_hints(Service.writes)["return"].__name__ == "FunctionDecorator"
