"""What the proxy makes of the entries of instances. Nothing here needs HAProxy."""

import socket

import pytest

from synod.tools.proxy._backend import SILENT_S, Backend, ServerStatus
from synod.tools.proxy._config import SPARE_SERVERS
from synod.tools.proxy._discovery import Discovery
from synod.tools.proxy._machines import Address, Machines, machines_of
from tools.proxy.proxy_parts import entry

A, B = "127.0.0.1:1001", "127.0.0.1:1002"


def machines(*entries: bytes, is_weighted: bool = True) -> Machines:
    return machines_of({str(number): value for number, value in enumerate(entries)}, is_weighted=is_weighted)[0]


@pytest.mark.parametrize(
    ("first", "second", "weighted", "equal"),
    [
        ([1, 1, 0], [1], [256, 128], [256, 256]),
        ([0.1], [0.4], [64, 256], [256, 256]),
        ([1e308, 1e308], [1e-300], [256, 1], [256, 256]),
        ([0], [1], [0, 256], [0, 256]),
        ([0], [0], [256, 256], [256, 256]),
    ],
)
def test_a_machine_has_the_scaled_sum_of_its_weights(first, second, weighted, equal):
    """Only weight 0 takes a machine out, and never all of them."""
    entries = [entry(A, weight) for weight in first] + [entry(B, weight) for weight in second]
    assert list(machines(*entries).weights.values()) == weighted
    assert list(machines(*entries, is_weighted=False).weights.values()) == equal


@pytest.mark.parametrize(
    "address",
    ["web:80", f"{A} backup", f"{A}\nglobal", "[::1%a\nglobal]:80", "0.0.0.0:80", "127.0.0.1:65536", "/a.sock"],
)
def test_an_invalid_address_is_ignored(address):
    """Its text reaches neither the configuration nor a line of its own in the log."""
    found, warnings = machines_of({"bad\n": entry(address), "good": entry(B)}, is_weighted=True)
    assert list(map(str, found.weights)) == [B]
    assert [warning.isprintable() for warning in warnings] == [True]


def test_a_mount_path_is_encoded():
    """It cannot add a line to the configuration."""
    assert machines(entry(A, mount_path="/a b\n#$'/")).mount_path == "/a%20b%0A%23%24%27"


def test_an_instance_without_a_usable_address_is_named_with_the_cure():
    """Loopback is usable only on the instance's own machine."""
    entries = {"another-1-0123abcd": entry(A), "uvicorn": entry(""), f"{socket.gethostname()}-1-0123abcd": entry(B)}
    found, warnings = machines_of(entries, is_weighted=True)
    assert list(map(str, found.weights)) == [B]
    assert "--host 0.0.0.0" in warnings[0]
    assert "Start it with `synod run`" in warnings[1]


@pytest.mark.parametrize("other", [entry(B, 0, stores_responses=False), entry("", stores_responses=False), b"?"])
def test_one_instance_that_may_not_store_responses_forbids_retries(other):
    """A write may be forwarded to an instance that gets no requests from the proxy."""
    assert machines(entry(A)).stores_responses
    assert not machines(entry(A), other).stores_responses


def test_one_instance_with_a_bypass_forbids_retries():
    """Releases may differ. The warning names the cause, on one line."""
    found, (warning,) = machines_of({"a": entry(A), "b": entry(B, 0, bypass="the route /outer\n")}, is_weighted=True)
    assert not found.stores_responses
    assert "the route /outer" in warning
    assert warning.isprintable()


def test_the_last_list_outlives_its_entries():
    """Sessions may expire while the machines still serve."""
    discovery = Discovery("shop", is_weighted=True)
    discovery.update({"a": entry(A)})
    discovery.update({})
    assert discovery.machines == machines(entry(A))
    discovery.update({"uvicorn": entry("")})
    assert discovery.machines == machines(entry(A, stores_responses=False))


def statuses(requests: int, check: str) -> dict[str, ServerStatus]:
    return {f"machine{number}": ServerStatus(requests, False, check) for number in range(SPARE_SERVERS + 2)}


@pytest.mark.parametrize(
    ("check", "listed", "is_closed"),
    [("L4TOUT", A, True), ("L7TOUT", B, True), ("L7TOUT", A, False), ("L4CON", B, False), ("L7STS", B, False)],
    ids=["no power", "frozen", "busy", "stopping", "not ready"],
)
def test_only_a_silent_machine_loses_its_connections(check, listed, is_closed):
    """A request neither hangs at a dead machine, nor is cut at a live one."""
    backend, close = Backend(machines(entry(A))), "shutdown sessions server machines/machine1"
    for now_s in (0, SILENT_S - 1):
        assert close not in backend.follow(machines(entry(listed)), statuses(1, check), now_s)
    assert (close in backend.follow(machines(entry(listed)), statuses(1, check), SILENT_S)) == is_closed


def test_machines_come_and_go_without_a_reload():
    """A departed machine's server is used again, and loses its weight only after the new machine has one."""
    backend = Backend(machines(entry(A)))
    for port in range(1, 3 * SPARE_SERVERS):
        wanted = Machines({Address.parse(f"127.0.0.1:{port}"): 256})
        assert backend.can_follow(wanted)
        commands = backend.follow(wanted, statuses(0, "L7OK"), 0)
        assert [command.split()[-1] for command in commands[-4:]] == ["256", "256", "0", "0"]
