"""The list of machines: its ports, its mistakes, and how a machine finds itself in it."""

import socket

import pytest

from synod.base import UserError
from synod.machine import Entry, _list, parse_list
from synod.machine._list import entry_at, find_self


def test_the_order_and_spelling_of_a_list_do_not_matter() -> None:
    """Machines that mean the same list get the same ids."""
    assert parse_list("C, a:2181,b") == parse_list("a,b,c")


def test_an_entry_has_three_ports() -> None:
    """A bare host has the default ports, and any other port goes with the next two."""
    entries = parse_list("a,b:4000,[::1]:5000")
    assert [list(entry.ports.values()) for entry in entries] == [
        [5000, 5001, 5002],
        [2181, 7101, 8101],
        [4000, 4001, 4002],
    ]
    assert tuple(entry_at(entry.address("peer")) for entry in entries) == entries


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a,b", "needs 1, 3, 5 or 7"),
        ("a,b,c,d,e,f,g,h,i", "needs 1, 3, 5 or 7"),
        ("a,b,A", "names a twice"),
        ("a:4000,a:4002,b", "at least 3 apart"),
        ("a:65535", "next two ports"),
        ("", "contains no address"),
        ("0.0.0.0", "not the address of a single machine"),
    ],
)
def test_a_wrong_list_is_refused(text: str, said: str) -> None:
    """Each mistake is named before anything starts."""
    with pytest.raises(UserError, match=said):
        parse_list(text)


@pytest.mark.parametrize(
    ("text", "host", "found", "unresolved"),
    [
        ("mine,b,c", None, "mine", ""),
        ("b,c,d", None, None, ""),
        ("b,c,gone", None, None, "gone"),
        ("b,c,d", "C", "c", ""),  # behind NAT
        ("b,c,d", "192.0.2.3", "c", ""),
        ("mine,b,c", "192.0.2.99", "mine", ""),  # the variable names another interface, for the instances
        ("b,c,pod.shop", None, "pod.shop", ""),  # its record is stale
        ("b,c,pod.new", None, "pod.new", ""),  # its record is missing
        ("b,c,pod.elsewhere", None, None, ""),
        ("127.0.0.1,127.0.0.2,127.0.0.3", "127.0.0.4", None, ""),
        ("mine:4000,mine:5000,b", "mine:5000", "mine:5000", ""),
    ],
)
@pytest.mark.usefixtures("names")
def test_a_machine_finds_itself(monkeypatch, text: str, host: str | None, found: str | None, unresolved: str) -> None:
    """It uses SYNOD_HOST, its addresses or its host name, and says which names may yet turn out to be its own."""
    if host is not None:
        monkeypatch.setenv("SYNOD_HOST", host)
    me, open_names = find_self(parse_list(text))
    assert (me and str(me), open_names) == (found, [Entry(unresolved)] if unresolved else [])


@pytest.mark.usefixtures("names")
def test_a_machine_does_not_guess_between_two_entries() -> None:
    """The error names the variable that decides."""
    with pytest.raises(UserError, match="SYNOD_HOST=mine:4000"):
        find_self(parse_list("mine:4000,mine:5000,b"))


@pytest.fixture
def names(monkeypatch) -> None:
    """A machine `pod` with the address of `mine`, in a made-up DNS."""
    known = {"mine": 1, "b": 2, "c": 3, "d": 4, "pod.shop": 5, "pod.elsewhere": 6}
    resolved = lambda host: {host} if host[0].isdigit() else {f"192.0.2.{known[host]}"} if host in known else set()  # noqa: E731
    monkeypatch.setattr(_list, "_resolved", resolved)
    monkeypatch.setattr(_list, "is_own_address", lambda address: address == "192.0.2.1" or address.startswith("127."))
    monkeypatch.setattr(socket, "gethostname", lambda: "pod")
    monkeypatch.setattr(socket, "getfqdn", lambda: "pod.shop.default.svc")
    monkeypatch.delenv("SYNOD_HOST", raising=False)
