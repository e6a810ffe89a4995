"""The proxy serves each certificate of its chain, or refuses the file by its name."""

import signal
import socket
import ssl
import textwrap

import pytest

from _cells import synod as command
from _chains import DAMAGED, MIDDLE, OWN, UNTIDY, as_bytes, der, shake_hands, visitor
from _waiting import PATIENCE_S
from synod import UserError
from synod.tools.proxy import read_certificate
from tools.proxy.proxy_parts import site as site

WHOLE = [der(OWN.cert), der(MIDDLE.cert)]


def served_by(port: int) -> list[bytes]:
    with (
        socket.create_connection(("127.0.0.1", port), PATIENCE_S) as plain,
        visitor().wrap_socket(plain, server_hostname="localhost") as connection,
    ):
        return connection.get_unverified_chain()


@pytest.mark.parametrize("name", UNTIDY)
def test_an_untidy_chain_is_served_whole(name, tmp_path):
    key = textwrap.indent(OWN.key, "  ").replace("\n", "\r\n")
    (tmp_path / "site.pem").write_bytes(as_bytes(UNTIDY[name](OWN.cert, MIDDLE.cert)) + key.encode())
    (tmp_path / "read.pem").write_bytes(read_certificate(tmp_path / "site.pem", None))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "read.pem")
    assert shake_hands(visitor(), server)[1][:2] == WHOLE


@pytest.mark.parametrize("name", DAMAGED)
def test_a_chain_that_cannot_be_read_whole_is_refused(name, tmp_path):
    (tmp_path / "site.pem").write_bytes(as_bytes(DAMAGED[name](OWN.cert, MIDDLE.cert)))
    (tmp_path / "site.key").write_text(OWN.key)
    with pytest.raises(UserError, match=r"site\.pem"):
        read_certificate(tmp_path / "site.pem", None)


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_a_reload_of_a_damaged_chain_keeps_the_previous_one(site, tmp_path):
    pem = tmp_path / "site.pem"
    pem.write_text(OWN.key + UNTIDY["indented"](OWN.cert, MIDDLE.cert))
    proxy = site.proxy("--cert", pem)
    assert served_by(proxy.port) == WHOLE

    pem.write_text(OWN.key + DAMAGED["a dash is missing"](OWN.cert, MIDDLE.cert))
    proxy.process.send_signal(signal.SIGHUP)
    proxy.logs(f"{pem} has an incomplete certificate")
    assert served_by(proxy.port) == WHOLE


@pytest.mark.parametrize("name", ["indented", "joined", "blank lines", "byte order marks", "cut off", "CRLF", "notes"])
def test_a_printed_configuration_needs_a_chain_that_haproxy_reads_by_itself(name, site, tmp_path):
    (tmp_path / "site.pem").write_bytes(as_bytes((UNTIDY | DAMAGED)[name](OWN.cert, MIDDLE.cert)) + OWN.key.encode())
    done = command("proxy", "shop", "--print-config", "--cert", str(tmp_path / "site.pem"), cell=site.hosts)
    assert ("site.pem" in done.stderr) == (name not in ("CRLF", "notes")), done.stderr
