"""A cell on three hosts, whose replicas listen on all addresses and know each other by name."""

import errno
import logging
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from starlette.requests import Request

from _cells import SYNOD, config_document, synod, write_config
from _waiting import PATIENCE_S, wait_for
from synod.base import Address, ConfigError, UserError
from synod.runtime.resolver import Resolver
from synod.server import free_ports, listening_socket, load_config
from synod.server._config import joining_config
from synod.server.http import _operator

SCRIPT = Path(__file__).with_name("three_hosts.py")
TLS = 'tls = { ca = "ca.pem", cert = "replica.pem", key = "replica.key" }'


@pytest.mark.slow
@pytest.mark.requires("namespaces")
@pytest.mark.parametrize(
    "safe",
    [pytest.param(TLS, id="tls"), pytest.param("insecure = true", id="insecure", marks=pytest.mark.thorough)],
)
def test_three_hosts_form_a_cell_and_one_is_cut_off(safe) -> None:
    """A client on a fourth host can still write."""
    path = os.pathsep.join(str(directory) for directory in (SCRIPT.parent.parent, SCRIPT.parent.parent.parent))
    done = subprocess.run(
        [sys.executable, SCRIPT, safe],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.stdout == "written\nwritten without the leader\n", done.stderr


# -- names ---------------------------------------------------------------------------------------------------


async def test_a_cell_survives_without_its_name_service(monkeypatch) -> None:
    """Without the name service the last known addresses are used; a name that was never resolved is an error."""
    answers = {"db2": ["10.0.0.2", "fd00::2"]}

    def look_up(name: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        if name not in answers:
            raise OSError("the name service is away")
        return [(0, 0, 0, "", (address, 0)) for address in answers[name]]

    monkeypatch.setattr("socket.getaddrinfo", look_up)
    monkeypatch.setattr("synod.runtime.resolver._known", {})
    names = Resolver(logging.getLogger("synod.server"), patience_s=PATIENCE_S)
    assert await names.addresses("db2") == ["10.0.0.2", "fd00::2"]
    answers["db2"] = ["10.0.0.3"]
    assert await names.addresses("db2") == ["10.0.0.3"]
    del answers["db2"]
    assert await names.addresses("db2") == ["10.0.0.3"]
    assert await names.addresses("fd00::9") == ["fd00::9"]
    assert names.unknown == {}
    with pytest.raises(OSError, match="the name service is away"):
        await names.addresses("db3")
    assert names.unknown == {"db3": "the name service is away"}
    answers["db3"] = ["10.0.0.4"]
    assert await names.addresses("db3") == ["10.0.0.4"]
    assert names.unknown == {}


@pytest.mark.slow
def test_a_peer_whose_name_is_not_known_is_reported(tmp_path) -> None:
    """The log and `synod status` name a peer whose host name cannot be resolved."""
    document = config_document(tmp_path)
    peers = [*document["peers"], {"id": 2, "address": "db2.invalid:7101"}]
    config = write_config(tmp_path / "replica.toml", document | {"peers": peers, "insecure": True})
    assert synod("format", str(config)).returncode == 0
    told, hosts = "cannot resolve the peer's host name db2.invalid", document["listen"]["client"]
    with (tmp_path / "log").open("w") as log:
        serving = subprocess.Popen([*SYNOD, "serve", str(config)], stderr=log)
    try:
        wait_for(lambda: told in synod("status", "--cell", hosts).stdout, "a word in the status")
        wait_for(lambda: told in (tmp_path / "log").read_text(), "a word in the log")
    finally:
        serving.send_signal(signal.SIGTERM)
        serving.wait(timeout=PATIENCE_S)
    assert "cannot resolve db2.invalid on this machine" in synod("status", "--cell", "db2.invalid:2181").stdout


# -- configs -------------------------------------------------------------------------------------------------


def config(directory: Path, head: str, listen: str, peer: str = "db1.example.com:7101"):
    path = directory / "synod.toml"
    path.write_text(
        f'cell_id = "{"5e" * 16}"\ndata_dir = "data"\n{head}\nlisten = {{ {listen} }}\n'
        f'[[peers]]\nid = 1\naddress = "{peer}"\n'
    )
    return load_config(str(path))


EVERYWHERE = 'client = "0.0.0.0:2181", peer = "[::]:7101"'


def test_a_replica_advertises_its_addresses(tmp_path) -> None:
    """The address for other machines comes from `advertise`, or from the replica's own `peers` entry."""
    told = config(tmp_path, f"id = 1\n{TLS}", EVERYWHERE).options
    assert told.client_address == "db1.example.com:2181"
    told = config(tmp_path, f'id = 1\n{TLS}\nadvertise = {{ client = "[fd00::1]:9" }}', EVERYWHERE).options
    assert told.client_address == "[fd00::1]:9"
    told = config(tmp_path, "id = 1\ninsecure = true", EVERYWHERE + ', http = "10.0.0.1:8101"').options
    assert told.http_address == "10.0.0.1:8101"
    plain = config(tmp_path, "id = 1", 'client = "127.0.0.1:1", peer = "localhost:2"', "127.0.0.1:2")
    assert (plain.options.client_address, plain.exposed) == ("127.0.0.1:1", "")


def test_all_addresses_are_those_of_ipv4_where_there_is_no_ipv6(monkeypatch) -> None:
    """`[::]` works without IPv6 too, because `synod init` writes it for every host name."""
    made, [port] = socket.socket, free_ports(1)

    def without_ipv6(family: int, kind: int, protocol: int) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return made(family, kind, protocol)

    monkeypatch.setattr(socket, "socket", without_ipv6)
    with listening_socket(Address("::", port)) as listening:
        assert listening.getsockname() == ("0.0.0.0", port)
    with pytest.raises(UserError, match="cannot listen on"):
        listening_socket(Address("fd00::1", port))


def test_an_id_may_be_that_of_the_host(tmp_path, monkeypatch) -> None:
    """`id = "hostname"` lets the pods of a StatefulSet, numbered from 0, share a config."""
    monkeypatch.setattr("socket.gethostname", lambda: "synod-v2-0.synod.prod.svc")
    assert config(tmp_path, f'id = "hostname"\n{TLS}', EVERYWHERE).id == 1
    for name in ("synod", "synod-255"):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        with pytest.raises(ConfigError, match=f"this host is '{name}'"):
            config(tmp_path, f'id = "hostname"\n{TLS}', EVERYWHERE)


@pytest.mark.parametrize(
    ("head", "listen", "peer", "said"),
    [
        (f"{TLS}\ninsecure = true", EVERYWHERE, "db1:7101", "insecure = true and `tls` cannot be combined"),
        (
            "",
            'client = "127.0.0.1:1", peer = "127.0.0.1:2", http = "0.0.0.0:3"',
            "127.0.0.1:2",
            "is reachable from other",
        ),
        (TLS, 'client = "db1:2181", peer = "0.0.0.0:7101"', "db1:7101", "listen.client = db1:2181 is a host name"),
        (TLS, EVERYWHERE, "0.0.0.0:7101", "cannot connect to peers.address = 0.0.0.0:7101. Use"),
        (TLS, EVERYWHERE, "10.0.0:7101", "peers.address must be HOST:PORT, got '10.0.0:7101'"),
        (
            "",
            'client = "127.0.0.1:1", peer = "127.0.0.1:2"',
            "db1:7101",
            "peers.address = db1:7101 is on another machine",
        ),
    ],
)
def test_a_config_that_cannot_work_is_refused(tmp_path, head, listen, peer, said) -> None:
    """A config that cannot work is refused with one sentence."""
    with pytest.raises(ConfigError) as refusal:
        config(tmp_path, f"id = 1\n{head}", listen, peer)
    assert said in str(refusal.value)


@pytest.mark.parametrize("safe", [TLS, "insecure = true"], ids=["tls", "insecure"])
def test_a_joining_replica_gets_a_config_for_its_host(tmp_path, safe) -> None:
    """`synod member add` prints a valid config for another host that is known by name."""
    leader = config(tmp_path, f"id = 1\n{safe}", EVERYWHERE)
    known = leader.configuration.added(4, "db4.example.com:7101")
    text = joining_config(
        known.members[-1],
        leader.configuration,
        known,
        leader,
        client="db4.example.com:2181",
        http="db4.example.com:8101",
    )
    path = tmp_path / "replica-4.toml"
    path.write_text(text)
    joining = load_config(str(path))
    assert (joining.tls is None, joining.insecure) == (leader.tls is None, leader.insecure)
    assert joining.options.client_address == "db4.example.com:2181"
    assert str(joining.peer) == "[::]:7101", "the name may have an address of IPv6 alone"
    assert joining.http_address == "db4.example.com:8101"


def test_a_key_below_a_section_is_explained(tmp_path) -> None:
    """A top-level key behind a section belongs to that section in TOML, so the error explains it."""
    path = tmp_path / "synod.toml"
    config(tmp_path, f"id = 1\n{TLS}", EVERYWHERE)
    with path.open("a") as end:
        end.write('accept_plain = ["peers"]\n')
    with pytest.raises(
        ConfigError, match=r"unknown key peers\.accept_plain.*Move accept_plain above the first section"
    ):
        load_config(str(path))


def test_an_option_cannot_make_a_replica_insecure(tmp_path) -> None:
    """`--set` cannot allow plain text, because the config would not show it."""
    config(tmp_path, f"id = 1\n{TLS}", EVERYWHERE)
    with pytest.raises(ConfigError, match="insecure cannot be enabled with --set"):
        load_config(str(tmp_path / "synod.toml"), ["insecure=true"])


@pytest.mark.parametrize(
    ("caller", "called", "is_here"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("10.0.0.2", "10.0.0.2", True),
        ("10.0.0.9", "10.0.0.2", False),
        ("::ffff:10.0.0.9", "::ffff:10.0.0.2", False),
    ],
)
def test_an_insecure_replica_accepts_operators_from_its_own_machine(caller, called, is_here) -> None:
    """An insecure replica accepts operator requests only from its own machine, which it knows by the client's address."""
    scope = {"type": "http", "client": (caller, 50_000), "server": (called, 8101)}
    assert _operator.is_from_here(Request(scope)) == is_here
