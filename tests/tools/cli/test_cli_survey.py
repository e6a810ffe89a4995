"""Commands find all members of a cell and its leader through any replica."""

import _thread
import asyncio
import contextlib
import gc
import json
import signal
import socket
import ssl
import sys
import threading
import warnings
from collections.abc import AsyncIterator

import pytest
from bench.peers import free_ports

from _cells import SYNOD, RealCell, clean_environment, operated, synod
from _certificates import replica_files
from _statuses import peer_with, status_with
from _tls import client_context, user_files
from _waiting import wait_for
from synod.base import Address, UserError
from synod.client import Unavailable
from synod.tools.cli import _member, _operator
from synod.tools.cli._member import choose_addresses
from synod.tools.cli._operator import Deadline, find_leader, find_member, find_replicas
from synod.tools.cli._survey import StatusCredentials, ask, first_cell, survey
from synod.tools.common import raise_on_signals

TIMEOUT_S = 30.0


def said(id_: int, *, leader: int | None, peers: dict[int, str], role: str = "") -> dict:
    """Return a replica's answer to `synd`, with the fields that these tests need."""
    return status_with() | {
        "id": id_,
        "cell_id": "c",
        "http": f"127.0.0.1:{id_}",
        "role": role or ("leader" if id_ == leader else "follower"),
        "leader": leader,
        "readable": leader is not None,
        "read_only": False,
        "abstaining": False,
        "peers": [peer_with(id=peer, client=client) for peer, client in peers.items()],
    }


@contextlib.asynccontextmanager
async def answering(ports: list[int], answers: list[dict | None]) -> AsyncIterator[None]:
    """Run servers that answer as replicas do; one with None accepts connections and stays silent."""
    async with contextlib.AsyncExitStack() as stack:
        for port, answer in zip(ports, answers, strict=True):

            async def serve(reader, writer, answer=answer) -> None:
                if answer is None:
                    await reader.read()  # until the caller closes the connection
                else:
                    assert await reader.readexactly(4) == b"synd"
                    writer.write(json.dumps(answer).encode())
                writer.close()

            await stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", port))
        yield


def test_a_question_that_is_cancelled_leaves_no_connection(tmp_path):
    """Commands cancel the other questions when the leader has answered, and end their event loop at once."""
    files = replica_files(tmp_path)
    context = client_context(user_files(tmp_path / "user"))
    replica = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    replica.load_cert_chain(files.cert, files.key)
    read: list[bytes] = []

    async def ask_in_vain(port: int) -> None:
        asking = asyncio.create_task(ask("127.0.0.1", port, b"synd", TIMEOUT_S, StatusCredentials(context)))

        class Cancelling(ssl.SSLObject):
            def do_handshake(self) -> None:
                super().do_handshake()
                asking.cancel()

        context.sslobject_class = Cancelling
        await asyncio.wait([asking])
        del context.sslobject_class  # refers to the task, and so to its connection
        assert asking.cancelled()

    with socket.create_server(("127.0.0.1", 0)) as listening:

        def serve() -> None:
            with replica.wrap_socket(listening.accept()[0], server_side=True) as connection:
                with contextlib.suppress(OSError):
                    read.append(connection.recv(1))
                done.wait()  # a replica may be slow to close its side

        done, serving = threading.Event(), threading.Thread(target=serve)
        serving.start()
        try:
            with warnings.catch_warnings(record=True) as found:
                warnings.simplefilter("always")
                asyncio.run(ask_in_vain(listening.getsockname()[1]))
                gc.collect()
        finally:
            done.set()
            serving.join()
    assert [str(warning.message) for warning in found] == []
    assert read in ([], [b""])


class Over(Deadline):
    """A deadline that is always over, but leaves time for an answer."""

    is_over = True

    def __init__(self) -> None:
        super().__init__(TIMEOUT_S)


def addresses(ports: list[int]) -> dict[int, str]:
    return {id_: f"127.0.0.1:{port}" for id_, port in enumerate(ports, 1)}


@pytest.mark.parametrize("named", [0, 1, 2])
async def test_one_replica_is_enough_to_find_all(named):
    """The given replica is listed first; the others need not be given."""
    ports = free_ports(3)
    answers = [said(id_, leader=3, peers=addresses(ports)) for id_ in (1, 2, 3)]
    async with answering(ports, answers):
        rows = await survey(f"127.0.0.1:{ports[named]}", TIMEOUT_S)
        leader = await asyncio.to_thread(find_leader, f"127.0.0.1:{ports[named]}", Deadline(TIMEOUT_S))
        replicas = await asyncio.to_thread(find_replicas, f"127.0.0.1:{ports[named]}", Deadline(TIMEOUT_S))
    assert rows[0]["id"] == named + 1
    assert sorted(row["id"] for row in rows) == [1, 2, 3]
    assert (leader.id, leader.http) == (3, "127.0.0.1:3")
    assert replicas[0] == leader
    assert len(replicas) == 3


async def test_each_replica_has_one_row():
    """This holds if it is known by several names. Unreachable members have a row too."""
    ports = free_ports(2)
    async with answering(ports[:1], [said(1, leader=1, peers=addresses(ports))]):
        rows = await survey(f"localhost:{ports[0]},127.0.0.1:{ports[0]},localhost:{ports[1]}", TIMEOUT_S)
    assert [(row["address"], row["state"]) for row in rows] == [
        (f"localhost:{ports[0]}", "leader"),
        (f"localhost:{ports[1]}", "unreachable"),
    ]


async def test_the_default_addresses_are_those_of_one_cell():
    """Some replicas may be down. Addresses of another cell, and unused ones, are ignored."""
    ports = free_ports(4)
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports[:3])
    one, two, three, four = addresses(ports).values()
    first, second, third = (said(id_, leader=3, peers=addresses(ports[:3])) for id_ in (1, 2, 3))

    async def used() -> list[str]:
        return (await asyncio.to_thread(first_cell, hosts)).split(",")

    assert await used() == [one, two, three]
    async with answering(ports[1:3], [second, third]):
        assert sorted(await used()) == [one, two, three]
    async with answering(ports[:3], [first, None, third]):
        assert sorted(await used()) == [one, two, three]
    async with answering(ports[:2], [said(1, leader=1, peers={}), said(1, leader=1, peers={}) | {"cell_id": "d"}]):
        assert await used() == [one]
    async with answering([ports[0], ports[3]], [said(1, leader=1, peers={4: four}), said(4, leader=1, peers={1: one})]):
        assert await used() == [one, four]


async def test_a_silent_member_does_not_delay_the_search_for_the_leader():
    """During an election, the replicas are asked again."""
    ports = free_ports(3)
    elects = said(2, leader=None, peers=addresses(ports), role="electing")
    answers = [None, elects, None]
    async with answering(ports, answers):
        finding = asyncio.create_task(asyncio.to_thread(find_leader, f"127.0.0.1:{ports[1]}", Deadline(TIMEOUT_S)))
        elects |= said(2, leader=2, peers=addresses(ports))
        assert (await finding).id == 2


async def test_a_silent_replica_is_asked_again_until_the_timeout(monkeypatch):
    """This is done if no other replica answers. If all connections are refused, the error comes at once."""
    monkeypatch.setattr("synod.tools.cli._operator.RESPONSE_S", 0.05)
    ports = free_ports(1)
    asked = 0

    async def late(reader, writer) -> None:
        nonlocal asked
        asked += 1
        if asked > 2:
            await reader.readexactly(4)  # otherwise the connection may be reset before the answer was read
            writer.write(json.dumps(said(1, leader=1, peers={})).encode())
        else:
            await reader.read()
        writer.close()

    async with await asyncio.start_server(late, "127.0.0.1", ports[0]):
        leader = await asyncio.to_thread(find_leader, f"127.0.0.1:{ports[0]}", Deadline(TIMEOUT_S))
        assert leader.id == 1
        assert asked >= 3
    with pytest.raises(Unavailable, match="Is the cell running"):
        await asyncio.to_thread(find_leader, f"127.0.0.1:{ports[0]}", Deadline(float("inf")))


async def test_a_backup_is_made_by_the_latest_follower():
    """A member that has just joined would be behind."""
    ports = free_ports(4)
    answers = [
        said(id_, leader=2, peers=addresses(ports)) | {"applied_slot": slot}
        for id_, slot in ((1, 90), (2, 100), (3, 99), (4, 0))
    ]
    async with answering(ports, answers):
        found = await asyncio.to_thread(find_replicas, f"127.0.0.1:{ports[0]}", Deadline(TIMEOUT_S))
    assert [replica.id for replica in found] == [2, 4, 1, 3]


async def test_members_are_shown_without_a_leader():
    """Operators need this when something is wrong. The replica with the latest state is asked."""
    ports = free_ports(2)
    lost, follows = said(1, leader=None, peers=addresses(ports)), said(2, leader=3, peers=addresses(ports))
    async with answering(ports, [lost, follows]):
        found = await asyncio.to_thread(find_member, f"127.0.0.1:{ports[0]}", Deadline(TIMEOUT_S))
        assert found.id == 2
        follows["readable"] = False
        lost["role"] = "electing"
        assert (await asyncio.to_thread(find_member, f"127.0.0.1:{ports[0]}", Deadline(TIMEOUT_S))).id in (1, 2)


async def test_a_command_tells_once_how_to_upgrade_a_cell_that_is_too_old():
    ports = free_ports(2)
    async with answering(ports, [{"role": role, "version": "0.5.0"} for role in ("leader", "follower")]):
        with pytest.raises(Unavailable) as refusal:
            await asyncio.to_thread(find_leader, ",".join(f"127.0.0.1:{port}" for port in ports), Deadline(TIMEOUT_S))
    assert str(refusal.value).count("Upgrade the cell to 0.12.0 first") == 1


async def test_a_replica_that_has_not_met_the_leader_cannot_name_its_address():
    """Then the message says which replica the user must name."""
    ports = free_ports(1)
    follower = said(1, leader=2, peers={}) | {"peers": [peer_with(id=2)]}
    async with answering(ports, [follower]):
        with pytest.raises(Unavailable, match=r"the leader, replica 2, is unreachable from here.* --cell"):
            await asyncio.to_thread(find_leader, f"127.0.0.1:{ports[0]}", Over())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT], ids=lambda n: n.name)
async def test_an_interrupted_backup_leaves_no_file(tmp_path, number):
    """This holds for every kind of interruption, because a partial backup is useless."""
    ports = free_ports(2)

    sent, closed = asyncio.Event(), asyncio.Event()

    async def send_a_part(reader, writer) -> None:
        await reader.readuntil(b"{}")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n" + bytes(2 << 10))
        sent.set()
        with contextlib.suppress(ConnectionError):  # the command may end before it has read the part
            await reader.read()
        writer.close()
        closed.set()

    answer = said(1, leader=1, peers={}) | {"http": f"127.0.0.1:{ports[1]}"}
    async with answering(ports[:1], [answer]), await asyncio.start_server(send_a_part, "127.0.0.1", ports[1]):
        command = [*SYNOD, "backup", f"{tmp_path}/monday.synod", "--cell", f"127.0.0.1:{ports[0]}"]
        process = await asyncio.create_subprocess_exec(*command, env=clean_environment())
        await asyncio.wait_for(sent.wait(), 60)
        await asyncio.to_thread(wait_for, lambda: list(tmp_path.iterdir()), "a part of the file")
        process.send_signal(number)
        assert await asyncio.wait_for(process.wait(), 60) == 128 + number
        await asyncio.wait_for(closed.wait(), 60)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda n: n.name)
def test_a_signal_that_arrives_in_a_finalizer_ends_the_command(number, request):
    """Python drops the exception of its handler there."""
    before = signal.signal(
        signal.SIGINT, signal.default_int_handler
    )  # a command of an earlier test may have left its own
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))

    class Garbage:
        def __del__(self):
            signal.raise_signal(number)

    def work():
        Garbage()
        wait_for(lambda: False, "the signal")

    with pytest.raises((SystemExit, KeyboardInterrupt)), raise_on_signals():
        work()


def test_a_signal_that_arrives_just_before_a_blocking_call_ends_the_command():
    """Such a signal interrupts no call. `interrupt_main` does the same: it only marks the handler as pending."""
    ended, was_waiting = threading.Event(), []
    ours, theirs = socket.socketpair()

    def signal_without_interrupt():
        wait_for(lambda: sys._current_frames()[main].f_code is read.__code__, "the blocking call")
        _thread.interrupt_main(signal.SIGTERM)
        was_waiting.append(not ended.wait(20))
        theirs.send(b"x")

    def read():
        ours.recv(1)

    main, thread = threading.get_ident(), threading.Thread(target=signal_without_interrupt)
    with ours, theirs:
        thread.start()
        with pytest.raises(SystemExit), raise_on_signals():
            read()
        ended.set()
        thread.join()
    assert was_waiting == [False]


def test_operators_commands_work_through_every_replica(tmp_path):
    """In a real cell, commands reach the leader through any replica, and the status shows all replicas."""
    with RealCell(tmp_path, settings={"session.timeout_ms_min": 1_000}) as cell:
        cell.wait_settled()
        for port in cell.ports:
            one = f"127.0.0.1:{port}"
            wait_for(lambda one=one: len(operated("status", cell=one).stdout.splitlines()) == 4, "a row for each")
            assert "replica " in operated("transfer-leader", cell=one).stdout
            assert ", leader" in operated("member", "list", cell=one).stdout
        member = ("member", "add", "4", "127.0.0.1:9", "--client", "127.0.0.1:8", "--http", "127.0.0.1:7")
        for port in cell.ports:
            one = f"127.0.0.1:{port}"
            assert operated(*member, cell=one).stdout.startswith("# The config of replica 4.")
            operated("member", "remove", "4", cell=one)
        refused = synod("member", "promote", "9", cell=one)
        assert refused.returncode == 1


async def test_a_new_member_gets_an_unused_port(monkeypatch):
    """On one machine, the default port is in use. A port given by the user has priority."""
    ports = free_ports(1)
    usual = free_ports(3)[0]
    monkeypatch.setattr(_member, "PORT_DEFAULT", usual)
    one = said(1, leader=1, peers={2: f"127.0.0.1:{usual}", 3: f"127.0.0.1:{usual + 1}"})
    hosts = f"127.0.0.1:{ports[0]}"
    async with answering(ports, [one]):
        found = await asyncio.to_thread(choose_addresses, hosts, "127.0.0.1:7004", None, None, TIMEOUT_S)
        assert found == {"client": f"127.0.0.1:{usual + 2}", "http": "127.0.0.1:7005"}
        found = await asyncio.to_thread(choose_addresses, hosts, "10.0.0.4:7004", None, "10.0.0.4:9", TIMEOUT_S)
        assert found == {"client": f"10.0.0.4:{usual}", "http": "10.0.0.4:9"}
    assert choose_addresses(hosts, "127.0.0.1:7004", "127.0.0.1:2181", None, TIMEOUT_S)["client"] == "127.0.0.1:2181"


def test_http_on_loopback_of_another_machine_is_not_used(monkeypatch):
    """On this machine, another cell may listen at the same loopback address."""
    row = status_with() | {
        "id": 1,
        "address": "192.0.2.1:2181",
        "http": "127.0.0.1:8101",
        "role": "leader",
        "readable": True,
    }
    monkeypatch.setattr(_operator, "_answers", lambda *_, **__: [row])
    for find in (find_leader, find_replicas):
        with pytest.raises(UserError, match=r"only on its own machine, .* Nothing was changed. .* on 192.0.2.1"):
            find("192.0.2.1:2181", Deadline(1))
    row["address"] = "127.0.0.9:2181"
    assert find_leader("127.0.0.9:2181", Deadline(1)).http == "127.0.0.1:8101"


def test_a_token_is_sent_only_over_tls_or_loopback() -> None:
    """A replica that was found through another one may be on any machine, and without TLS the token could be read."""
    here, elsewhere = Address("127.0.0.1", 2181), Address("10.0.0.2", 2181)
    plain, tls = StatusCredentials(None, "app:f00d"), StatusCredentials(ssl.create_default_context(), "app:f00d")
    assert [plain.with_token(b"synd", at) for at in (here, elsewhere)] == [b"synd app:f00d\n", b"synd"]
    assert tls.with_token(b"synd", elsewhere) == b"synd app:f00d\n"
    assert StatusCredentials().with_token(b"synd", here) == b"synd"
