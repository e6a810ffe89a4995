"""TLS between replicas and with clients: a real server, and peers that the tests simulate."""

import asyncio
import contextlib
import ssl
import struct
import time
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from pathlib import Path

import pytest

from _certificates import replica_files
from _tls import client_context, serving, user_files, written
from _waiting import PATIENCE_S, wait_until
from server.tls_connections import answer_to, call, close, serial, shown
from synod.base import Ballot
from synod.certs import CertError, explain, load
from synod.core.replica import Hello, decode_message, encode_message
from synod.server import _peers, _renewal, _warnings, load_config
from synod.server._four_letter_words import NO_LOGIN
from synod.server._run import Server
from synod.server._status import host_warnings
from synod.server._warnings import current_warnings

OTHER_CELL = "0ff5" * 8


def framed(message: bytes) -> bytes:
    return struct.pack(">I", len(message)) + message


def hello(server: Server, id_: int) -> bytes:
    """The hello of another replica of the server's cell."""
    first = server.host.replica.first
    cell_id = bytes.fromhex(first.cell_id)
    return encode_message(Hello(1, 99, cell_id, first.digest(), id_, 1, 1, 1, 1, Ballot(0, 0), 0, disk=77))


def listening_for_hellos(server: Server, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list that gets the id of each replica whose hello reaches the core."""
    judged: list[int] = []
    check = server.host.inputs.check_hello

    def judge(data: bytes, main: bool) -> Hello:
        judged.append(decode_message(data).id)
        return check(data, main)

    monkeypatch.setattr(type(server.host.replica), "check_hello", lambda self, data, main=True: judge(data, main))
    return judged


# -- replicas that dial this one -----------------------------------------------------------------------------


@pytest.mark.requires("pure")  # methods of compiled classes cannot be replaced
async def test_a_peer_must_be_the_replica_that_its_certificate_names(tmp_path, monkeypatch) -> None:
    """A hello with an id that is not in the certificate is refused before it reaches the core."""
    async with serving(tmp_path) as server:
        judged = listening_for_hellos(server, monkeypatch)
        port = server.config.peer.port
        second = load(replica_files(tmp_path / "2", 2)).client
        told = await answer_to(port, second, framed(_peers.MAIN + hello(server, 3)))
        assert told[4:] == b"Rreplica 3 presented the certificate of replica 2. Install each machine's own file"
        assert judged == []
        reader, writer = await call(port, second)
        writer.write(framed(_peers.MAIN + hello(server, 2)))
        assert (await reader.readexactly(5))[4:] == _peers.MAIN
        assert judged == [2]
        await close(writer)


@pytest.mark.parametrize(
    ("how", "said"),
    [
        (
            {"cell_id": OTHER_CELL},
            f"presented a certificate of synod://{OTHER_CELL}/replica/2, which does not belong to this cell",
        ),
        ({"signer": "another"}, "has a certificate that ca.pem did not sign"),
    ],
    ids=["another cell", "another authority"],
)
async def test_a_peer_of_another_cell_gets_no_answer(tmp_path, caplog, how, said) -> None:
    """A peer with a certificate of another cell or authority is refused before any of its data is read."""
    async with serving(tmp_path) as server:
        files = replica_files(tmp_path / "2", 2, **how)
        context = ssl.create_default_context(cafile=str(files.ca))
        context.load_cert_chain(files.cert, files.key)
        assert await answer_to(server.config.peer.port, context, framed(_peers.MAIN + hello(server, 2))) == b""
        assert said in caplog.text


async def test_a_users_certificate_is_not_accepted_from_a_peer(tmp_path, caplog) -> None:
    """A user's certificate, though signed by the cell's authority, is not accepted on the port for peers."""
    async with serving(tmp_path) as server:
        context = client_context(user_files(tmp_path / "user"))
        assert await answer_to(server.config.peer.port, context, framed(_peers.MAIN + hello(server, 2))) == b""
        assert "presented a certificate of no replica, which does not belong to this cell" in caplog.text


@pytest.mark.requires("pure")
async def test_a_replica_in_plain_text_is_refused_and_told_why(tmp_path, monkeypatch, caplog) -> None:
    """A peer in plain text is refused, and the logs of both sides say what to do."""
    async with serving(tmp_path) as server:
        judged = listening_for_hellos(server, monkeypatch)
        told = await answer_to(server.config.peer.port, None, framed(_peers.MAIN + hello(server, 2)))
        assert told[4:] == b"Rit accepts only TLS: add `tls` to this replica's config"
        assert (
            "the replica at 127.0.0.1 does not use TLS. Add `tls` to its config, or set `accept_plain`" in caplog.text
        )
        assert judged == []


# -- replicas that this one dials ----------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def impostor(context: ssl.SSLContext | None, answer: bytes) -> AsyncIterator[tuple[int, list[bytes]]]:
    """A server at a peer's address that answers each connection with these bytes. Yields its port and the received data."""
    heard: list[bytes] = []

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            writer.write(answer)
            heard.append(await reader.read(1_000))
            writer.close()
            await writer.wait_closed()

    async with await asyncio.start_server(talk, "127.0.0.1", 0, ssl=context) as server:
        yield server.sockets[0].getsockname()[1], heard


@pytest.mark.parametrize("id_", [3, None], ids=["another replica", "plain text"])
async def test_an_impostor_at_a_peers_address_cannot_stop_a_replica(tmp_path, caplog, id_) -> None:
    """An impostor at a peer's address cannot tell a replica that its disk was rolled back, which would stop it for good."""
    context = None if id_ is None else load(replica_files(tmp_path / "impostor", id_)).peers
    said = "replica 1 does not use TLS" if id_ is None else "but it presented the certificate of replica 3"
    async with (
        impostor(context, framed(_peers.FORGOTTEN + b"you have forgotten")) as (port, heard),
        serving(tmp_path, 2, peers={1: port}) as server,
    ):
        await wait_until(lambda: said in caplog.text and heard)
        assert server.host.replica.stopped is None
        # In plain text it receives the beginning of a handshake.
        assert all(told[:1] in (b"", b"\x16") for told in heard)


# -- clients -------------------------------------------------------------------------------------------------


def users(directory: Path) -> dict[str, Callable[[], ssl.SSLContext]]:
    def anonymous() -> ssl.SSLContext:
        return ssl.create_default_context(cafile=str(user_files(directory).ca))

    return {
        "app": lambda: client_context(user_files(directory)),
        "anonymous": anonymous,
        "stranger": lambda: client_context(user_files(directory, "stranger", signer="another")),
    }


async def test_a_client_with_a_certificate_of_another_authority_is_refused(tmp_path, caplog) -> None:
    """A client with a certificate of another authority is refused before any of its data is read."""
    async with serving(tmp_path) as server:
        port = server.config.client.port
        assert await answer_to(port, users(tmp_path / "user")["app"](), b"ruok") == b"imok"
        assert await answer_to(port, users(tmp_path / "user")["stranger"](), b"ruok") == b""
        assert "the client at 127.0.0.1 has a certificate that ca.pem did not sign" in caplog.text
        assert server.host.measures.refusals["tls"] == 1


async def test_a_client_without_a_login_gets_only_the_words_for_probes(tmp_path) -> None:
    """Without a login a client gets only the words for probes. A user's name and token may follow a word."""
    async with serving(tmp_path) as server:
        port, anonymous = server.config.client.port, users(tmp_path / "user")["anonymous"]
        assert await answer_to(port, anonymous(), b"ruok") == b"imok"
        for word in (b"synd", b"stat", b"mntr", b"envi", b"synd app:secret\n"):
            assert await answer_to(port, anonymous(), word) == NO_LOGIN


async def test_a_client_in_plain_text_is_refused(tmp_path, caplog) -> None:
    """A four-letter word in plain text is answered with the reason of the refusal."""
    async with serving(tmp_path) as server:
        said = "the client at 127.0.0.1 uses plaintext, but this port accepts only TLS"
        assert await answer_to(server.config.client.port, None, b"ruok") == f"{said}\n".encode()
        assert await answer_to(server.config.client.port, None, framed(bytes(44))) == b""
        assert said in caplog.text


async def test_garbage_ends_one_connection(tmp_path) -> None:
    """Invalid bytes, during the handshake or over TLS, end only their own connection."""
    async with serving(tmp_path) as server:
        context = client_context(user_files(tmp_path / "user"))
        for port in (server.config.client.port, server.config.peer.port):
            for garbage in (
                b"\x16" * 100,
                b"\x16\x03\x01\x40\x00" + bytes(0x4000),
                b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00",
            ):
                assert (await answer_to(port, None, garbage))[:1] in (b"", b"\x15")  # an alert
        assert await answer_to(server.config.client.port, context, b"\xff" * 100) == b""
        assert await answer_to(server.config.client.port, context, b"ruok") == b"imok"


async def test_tls_to_a_replica_without_it_is_reported(tmp_path, caplog) -> None:
    """If a replica without TLS gets a TLS connection, its log and the client's TLS library report the reason."""
    async with serving(tmp_path, tls={}) as server:
        context = client_context(user_files(tmp_path / "user"))
        for port in (server.config.client.port, server.config.peer.port):
            with pytest.raises(ssl.SSLError) as failure:
                await call(port, context)
            assert "does not use TLS" in explain(failure.value, peer="it")
        assert "the client at 127.0.0.1 uses TLS, and this replica has no `tls` in its config" in caplog.text
        assert "rejected a peer connection: the other side uses TLS" in caplog.text


async def test_tls_1_2_is_enough_for_clients_and_not_for_replicas(tmp_path) -> None:
    """Clients may use TLS 1.2, which is the latest version of Debian's Java client; replicas must use 1.3."""
    async with serving(tmp_path) as server:
        context = client_context(user_files(tmp_path / "user"))
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        assert await answer_to(server.config.client.port, context, b"ruok") == b"imok"
        context = load(replica_files(tmp_path / "2", 2)).client
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
        assert await answer_to(server.config.peer.port, context, framed(_peers.MAIN + hello(server, 2))) == b""


# -- new files -----------------------------------------------------------------------------------------------


async def test_a_renewed_certificate_is_used_and_a_bad_one_is_not(tmp_path, caplog) -> None:
    """A new certificate is used without a restart. If it is invalid, the previous one stays in use."""
    caplog.set_level("INFO", "synod.server")
    async with serving(tmp_path) as server:
        port, context = server.config.client.port, client_context(user_files(tmp_path / "user"))
        old = serial(replica_files(tmp_path / "tls", 1))
        assert await shown(port, context) == old
        for how, said in (
            ({"id_": 2}, "the previous certificate stays in use: "),
            ({"signer": "another"}, "ca.pem did not sign"),
        ):
            replica_files(tmp_path / "tls", **how)
            server.reload()
            await wait_until(lambda said=said: said in caplog.text)
            assert await shown(port, context) == old
        new = serial(replica_files(tmp_path / "tls", 1, days=400))
        assert new != old
        server.reload()
        await wait_until(lambda: "a new certificate is in use, valid until" in caplog.text)
        assert await shown(port, context) == new


async def test_a_start_waits_for_certificates_that_are_being_copied(tmp_path, monkeypatch) -> None:
    """A start waits for certificates that are still being copied; files that stay invalid are an error."""
    config = load_config(written(tmp_path))
    whole = config.tls.cert.read_text()
    config.tls.cert.write_text(whole[:300])
    starting = asyncio.create_task(_renewal.first_certificate(config))
    await asyncio.sleep(2 * _renewal.RETRY_S)  # some looks at the files; no result depends on how many
    assert not starting.done()
    config.tls.cert.write_text(whole)
    assert (await starting).identity.names
    config.tls.key.unlink()
    monkeypatch.setattr(_renewal, "SETTLED_S", 0)
    with pytest.raises(CertError):
        await _renewal.first_certificate(config)


async def test_a_start_that_stood_still_reads_the_files_again(tmp_path, monkeypatch) -> None:
    """They were half copied when it read them, and have long been whole when it judges."""
    config = load_config(written(tmp_path))
    whole = config.tls.cert.read_text()
    config.tls.cert.write_text(whole[:300])
    real, copied_at = _renewal.Security, [time.time() + 1]

    def reads_and_stands_still(config):
        try:
            return real(config)
        finally:
            config.tls.cert.write_text(whole)
            copied_at[0] -= 60

    monkeypatch.setattr(_renewal, "Security", reads_and_stands_still)
    monkeypatch.setattr(_renewal, "_changed_at", lambda _path: copied_at[0])
    assert (await _renewal.first_certificate(config)).identity.names


async def test_a_start_with_a_slow_clock_fails_with_a_reason(tmp_path, monkeypatch) -> None:
    """Files with a time in the future are not being copied, so the start does not wait for them."""
    config = load_config(written(tmp_path))
    behind_s = time.time() - 3 * 86_400
    monkeypatch.setattr(time, "time", lambda: behind_s)
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(CertError, match=r"this machine's clock says .*. Correct the clock"):
            await _renewal.first_certificate(config)


async def test_files_that_are_being_copied_are_no_error(tmp_path, caplog, monkeypatch) -> None:
    """Files that cannot be used are reported only after a minute, and once."""
    caplog.set_level("INFO", "synod.server")
    async with serving(tmp_path) as server:
        renewal = server._renewal
        files = replica_files(tmp_path / "tls", 1, days=400)
        whole = files.cert.read_text()
        files.cert.write_text(whole[:300])
        await renewal.look()
        assert "stays in use" not in caplog.text
        monkeypatch.setattr(_renewal, "HALF_COPIED_S", 0)
        await renewal.look()
        await renewal.look()
        assert caplog.text.count("stays in use") == 1
        [warning] = host_warnings(server.host)
        assert "would fail to restart" in warning
        assert "Copy the file again" in warning
        files.cert.write_text(whole)
        await renewal.look()
        assert "a new certificate is in use" in caplog.text
        assert host_warnings(server.host) == []


async def test_a_peer_that_cannot_be_reached_is_named(tmp_path, monkeypatch) -> None:
    """A port may be closed while all replicas run, and each one waits for the others."""
    monkeypatch.setattr(_warnings, "UNREACHABLE_S", 0)
    async with serving(tmp_path, 3) as server:
        others = [member.address for member in server.config.peers if member.id < 3]
        told = [f"the replica at {address} cannot be reached from here (Connection refused)" for address in others]
        await wait_until(lambda: all(any(one in warning for warning in host_warnings(server.host)) for one in told))


async def test_an_operator_is_warned_before_a_certificate_ends(tmp_path) -> None:
    """`current_warnings` warns of a certificate that expires soon, and of `accept_plain`."""
    async with serving(tmp_path, accept_plain=["peers"]) as server:
        security, config = server.host.security, server.config
        end = security.identity.expires
        said = [" ".join(current_warnings(config, security, end - timedelta(days=days))) for days in (9, 7, -1)]
        assert all("accept_plain: peers may use plaintext" in one for one in said)
        assert "expire" not in said[0]
        assert f"replica.pem expires on {end:%Y-%m-%d}. Run `synod certs renew`" in said[1]
        assert "it expired on" in said[2]
