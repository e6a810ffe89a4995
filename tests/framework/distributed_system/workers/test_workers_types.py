"""Typed handlers, in both classes: what is refused runs nothing, and what has run is never reported as not applied."""

import asyncio
import dataclasses
import datetime as dt
import functools
import os
import socket
import subprocess
import sys
import textwrap
from collections.abc import Sized
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import pydantic
import pytest

import synod
from framework.distributed_system.workers.simulated_workers import result_of, simulate
from releases import previous_source
from synod import Request
from synod.formats.services import CLIENT_ERROR, ERROR
from synod.formats.state import Layout, WorkerLoad, WorkerRegistry

ROOT = Path(__file__).parents[4]
DAY = dt.date(2030, 3, 30)


class Payment(pydantic.BaseModel):
    amount: pydantic.PositiveInt


@dataclasses.dataclass
class Receipt:
    total: int
    day: dt.date
    stamp: bytes


def pay(request: Request[Payment], system) -> Receipt:
    return Receipt(system.update(request.key, lambda paid: paid + request.value.amount, default=0), DAY, b"\xff")


async def pay_in_a_task(request: Request[Payment], system) -> Receipt:
    return Receipt(await system.update(request.key, lambda paid: paid + request.value.amount, default=0), DAY, b"\xff")


def loose(_request, _system) -> dict[str, Any]:
    return {"day": DAY}


def unannotated(_request, _system):
    return Receipt(1, DAY, b"")


def open_system(handler, cls=synod.DistributedSystem):
    return cls(["node1"], join=False, handler=handler)


@pytest.fixture(scope="module")
def system():
    with open_system({"pay": pay, "loose": loose, "unannotated": unannotated}) as opened:
        yield opened


def payment(key, value):
    return Request("write", key, value, path="pay")


def test_a_union_of_requests_and_a_bound_name_types_too():
    def either(request: Request[int] | Request[Payment], _system):
        return type(request.value).__name__

    def bound[Kind: Payment](request: Request[Kind], _system):
        return type(request.value).__name__

    with open_system({"either": either, "bound": bound}) as system:
        for path in ("either", "bound"):
            assert system.process_request(Request("read", value={"amount": 1}, path=path)).value == "Payment"
            with pytest.raises(synod.UserError, match=r"value\.amount"):
                system.process_request(Request("read", value={"amount": 0}, path=path))


Renamed = Request
type Single[Kind] = Request[Kind]
type Second[Other, Kind] = Single[Kind] | None
type Undefined = Request[Missing]  # noqa: F821
type Unknown = Missing  # noqa: F821


def annotated_with(annotation):
    def handler(request, _system):
        return type(request.value).__name__

    handler.__annotations__ = {"request": annotation}
    return handler


@pytest.mark.parametrize("annotation", [Single[Payment], Second[int, Payment], "Renamed[Payment]"], ids=str)
def test_an_alias_of_request_names_a_type(annotation):
    with open_system(annotated_with(annotation)) as system:
        assert system.process_request(Request("read", value={"amount": 1})).value == "Payment"
        with pytest.raises(synod.UserError, match=r"value\.amount"):
            system.process_request(Request("read", value={"amount": 0}))


@pytest.mark.parametrize("annotation", ["Renamed[Missing]", "Single[Missing]", Single["Missing"], Undefined], ids=str)
def test_an_alias_of_request_with_an_undefined_type_is_refused(annotation):
    with pytest.raises(synod.UserError, match="Missing"):
        open_system(annotated_with(annotation)).close()


@pytest.mark.parametrize("annotation", ["Missing", "dict[str, Missing]", "Missing[int]", Unknown, Single], ids=str)
def test_an_annotation_that_names_no_type_of_a_value_is_ignored(annotation):
    with open_system(annotated_with(annotation)) as system:
        assert system.process_request(Request("read", value={"amount": 0})).value == "dict"


def test_a_value_and_a_result_get_their_types(system):
    assert system.process_request(payment("ann", Payment(amount=5)), returns=Receipt).value == Receipt(5, DAY, b"\xff")
    plain = system.process_request(payment("ann", {"amount": 2})).value
    assert plain == {"total": 7, "day": "2030-03-30", "stamp": b"\xff"}


@pytest.mark.parametrize("handler", [pay, pay_in_a_task])
async def test_the_asyncio_class_has_the_same_rules(handler):
    async with open_system(handler, synod.AsyncDistributedSystem) as system:
        outcome = await system.process_request(payment("ann", Payment(amount=5)), returns=Receipt | None)
        assert (outcome.value, outcome.node) == (Receipt(5, DAY, b"\xff"), "node1")
        assert outcome.fencing_token is not None
        with pytest.raises(synod.UserError, match=r"value\.amount"):
            await system.process_request(payment("ann", {"amount": 0}))
        with pytest.raises(synod.UserError, match="`returns` cannot be used"):
            await system.process_request(payment("ann", {"amount": 1}), returns=socket.socket)
        with pytest.raises(synod.HandlerFailed, match="does not fit"):
            await system.process_request(payment("ann", {"amount": 1}), returns=int)
        assert await system.read("ann") == 6


@pytest.mark.parametrize(
    "value", [{"amount": -5}, {"amount": 5, "currency": "EUR"}, None, Receipt(1, DAY, b"")], ids=repr
)
def test_a_value_that_does_not_fit_runs_nothing(system, value, caplog):
    with (
        caplog.at_level("INFO"),
        pytest.raises(synod.UserError, match="does not fit the handler pay, which was not called"),
    ):
        system.process_request(payment("bob", value))
    assert system.read("bob") is None
    assert "has failed" not in caplog.text


def test_a_refused_value_is_not_counted_as_the_workers_error():
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        assert isinstance(await result_of(caller.process_request(Request("read", value=DAY))), synod.UserError)
        loads = WorkerRegistry(Layout("system:shop").workers).loads

        def counts(view):
            totals = [operation.total for load in view.values() for operation in WorkerLoad.decode(load).operations]
            return [(total[CLIENT_ERROR], total[ERROR]) for total in totals]

        async with synod.Cache(caller.cell, loads) as cache, asyncio.timeout(10):
            await cache.wait_until(lambda view: counts(view) == [(1, 0)])

    simulate(test)


@pytest.mark.parametrize("returns", [socket.socket, list[Sized], "Receipt", [Receipt]], ids=repr)
def test_an_unsupported_returns_runs_nothing(system, returns):
    with pytest.raises(synod.UserError, match="`returns` cannot be used"):
        system.process_request(payment("cat", {"amount": 1}), returns=returns)
    assert system.read("cat") is None


@pytest.mark.parametrize("returns", [Payment, None, dict[str, Any]], ids=repr)
def test_a_result_that_does_not_fit_is_not_reported_as_unapplied(system, returns):
    key = f"dan/{returns}"
    with pytest.raises(synod.HandlerFailed, match=r"has run, but its result does not fit.* as plain data\.\Z"):
        system.process_request(payment(key, {"amount": 1}), returns=returns)
    assert system.read(key) == 1


def test_with_returns_a_locked_key_raises(system):
    """A false outcome would have the value None, although its type says otherwise."""
    with ThreadPoolExecutor(1) as other, system.lock("eve"), pytest.raises(synod.LockNotAcquired):
        other.submit(system.process_request, payment("eve", {"amount": 1}), 0, returns=Receipt).result()


@pytest.mark.parametrize(
    ("path", "complaint"), [("loose", "would arrive as str"), ("unannotated", "annotate the handler")]
)
def test_a_result_needs_an_annotation_that_names_its_types(system, path, complaint):
    with pytest.raises(synod.HandlerFailed, match=complaint):
        system.process_request(Request("read", path=path))


def test_returns_needs_a_handler():
    with synod.DistributedSystem(["node1"], join=False) as system:
        with pytest.raises(synod.UserError, match="returns only applies"):
            system.process_request(Request("write", "k", 1), returns=int)
        assert system.read("k") is None


def annotated(*, request=Request, result=Any):
    def handler(request, _system):
        return request.value

    handler.__annotations__ = {"request": request, "return": result}
    return handler


@pytest.mark.parametrize(
    "annotations",
    [
        {"request": Request[socket.socket]},
        {"request": Request["Missing"]},
        {"request": "synod.Request[Missing]"},
        {"result": socket.socket},
        {"result": list[socket.socket] | None},
    ],
    ids=repr,
)
def test_an_unsupported_annotation_is_refused_when_the_system_opens(annotations):
    with pytest.raises(synod.UserError, match="of the handler"):
        open_system(annotated(**annotations))


class HasLength(Protocol):
    def __len__(self) -> int: ...


def test_a_loose_annotation_of_a_plain_result_changes_nothing():
    @functools.wraps(inner := annotated(result=socket.socket))
    def converting(request, system):
        return inner(request, system)

    kinds = [Sized, HasLength, "Missing", object, None, str, Payment, bytes | socket.socket, dict[str, Sized]]
    handlers = {f"op{number}": annotated(request="Missing", result=kind) for number, kind in enumerate(kinds)}
    with open_system(handlers | {"converting": converting}) as system:
        for path in (*handlers, "converting"):
            assert system.process_request(Request("read", value=[1], path=path)).value == [1]


def test_the_annotations_of_a_method_an_object_and_a_partial_count():
    class Till:
        def __call__(self, request: "Request[Payment]", _system):  # noqa: UP037 -- as with postponed annotations
            return request.value.amount

    def with_rate(rate, request: "Request[Payment]", _system):  # noqa: UP037 -- likewise
        return rate * request.value.amount

    handlers = {"object": Till(), "method": Till().__call__, "partial": functools.partial(with_rate, 1)}
    with open_system(handlers) as system:
        for path in handlers:
            assert system.process_request(Request[dict]("read", value={"amount": 3}, path=path)).value == 3


@pytest.mark.slow
def test_dataclasses_and_loose_annotations_need_no_pydantic():
    program = """
        import dataclasses, datetime, sys
        from collections.abc import Sized
        import synod

        @dataclasses.dataclass
        class Visit:
            days: set[datetime.date]

        def typed(request: synod.Request[Visit], system) -> list[Visit]:
            return [request.value]

        def loose(request, system) -> Sized:
            return "ok"

        with synod.DistributedSystem(["node1"], join=False, handler={"typed": typed, "loose": loose}) as system:
            visit = Visit({datetime.date.min})
            assert system.process_request(synod.Request("read", value=visit, path="typed"), returns=list[Visit]).value == [visit]
            assert system.process_request(synod.Request("read", path="loose")).value == "ok"
        assert "pydantic" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=120)


TYPED_PROGRAM = """
from dataclasses import dataclass
from typing import Any, assert_type

import synod
from synod.service import RequestOutcome

@dataclass
class Hit:
    id: str

def search(request: synod.Request[str], system: synod.DistributedSystem) -> list[Hit]:
    assert_type(request.value, str)
    return [Hit(request.value)]

def untyped(request: synod.Request, system: synod.DistributedSystem) -> Any:
    return request.value["anything"]

def blocking(system: synod.DistributedSystem) -> None:
    request = synod.Request("read", value="cats")
    assert_type(system.process_request(request, returns=Hit).value, Hit)
    assert_type(system.process_request(request, 5, returns=list[Hit]).value, list[Hit])
    assert_type(system.process_request(request, returns=Hit | None).value, Hit | None)
    outcome: RequestOutcome = system.process_request(request)
    print(outcome.value["anything"], system.process_request(request).value["anything"], request.value)

async def in_a_task(system: synod.AsyncDistributedSystem) -> None:
    request = synod.Request("read")
    assert_type((await system.process_request(request, returns=list[Hit])).value, list[Hit])
    assert_type((await system.process_request(request, returns=Hit | None)).value, Hit | None)
    print((await system.process_request(request)).value["anything"])

synod.DistributedSystem(["node1"], handler={"search": search, "untyped": untyped})
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_mypy_infers_the_value(tmp_path):
    program = tmp_path / "typed_program.py"
    program.write_text(TYPED_PROGRAM)
    command = [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), str(program)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


OLD_WORKER = """
import datetime as dt, sys, synod

def next_day(request: synod.Request[dt.date], system) -> dt.date:
    return request.value + dt.timedelta(days=1)

with synod.DistributedSystem(["node1"], cell=sys.argv[1], namespace=sys.argv[2], handler=next_day):
    print("serving", flush=True)
    sys.stdin.read()
"""

OLD_CALLER = """
import dataclasses, datetime as dt, sys, synod

@dataclasses.dataclass
class Payment:
    amount: int

@dataclasses.dataclass
class Receipt:
    total: int
    day: dt.date
    stamp: bytes

with synod.DistributedSystem(["node1"], cell=sys.argv[1], namespace=sys.argv[2], handler="remote") as system:
    print(system.process_request(synod.Request("write", "ann", Payment(5)), 60, returns=Receipt).value)
    try:
        system.process_request(synod.Request("write", "ann", Payment(-5)), 60)
    except synod.UserError as error:
        print(error)
"""


def previous_release(program, hosts, namespace):
    environment = os.environ | {"PYTHONPATH": str(previous_source())}
    command = [sys.executable, "-c", program, hosts, namespace]
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.mark.slow
@pytest.mark.requires("previous-release")
def test_a_worker_of_the_previous_release_takes_and_returns_typed_values(local_hosts, tmp_path):
    with previous_release(OLD_WORKER, local_hosts, tmp_path.name) as worker:
        assert worker.stdout.readline() == "serving\n"
        with synod.DistributedSystem(["node1"], cell=local_hosts, namespace=tmp_path.name, handler="remote") as system:
            outcome = system.process_request(Request("read", value=DAY), 60, returns=dt.date)
            assert outcome.value == DAY + dt.timedelta(days=1)
            with pytest.raises(synod.UserError, match="which was not called"):
                system.process_request(Request("read", value=Payment(amount=5)), 60)


@pytest.mark.slow
@pytest.mark.requires("previous-release")
def test_a_caller_of_the_previous_release_can_use_a_typed_handler(local_hosts, tmp_path):
    with (
        synod.DistributedSystem(["node1"], cell=local_hosts, namespace=tmp_path.name, handler=pay),
        previous_release(OLD_CALLER, local_hosts, tmp_path.name) as caller,
    ):
        result, refusal = caller.communicate(timeout=120)[0].splitlines()
    assert result == repr(Receipt(5, DAY, b"\xff"))
    assert "which was not called: value.amount" in refusal
