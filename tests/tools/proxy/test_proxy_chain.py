"""The proxy serves each certificate of its chain, or warns that it does not. A commented-out certificate stays out."""

from __future__ import annotations

import signal
import socket
import ssl
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from _cells import synod as command
from _certificates import authority
from _waiting import PATIENCE_S, wait_for
from synod import UserError
from synod.certs import Request, issue
from synod.tools.proxy import read_certificate
from tools.proxy.proxy_parts import site as site

ROOT = authority("ca")
MIDDLE = issue(Request("middle", "prod", "ca"), signer=ROOT, days=90)
OWN = issue(Request("shop", "prod", "replica", hosts=["localhost"]), signer=MIDDLE, days=90)
SECOND_LINE = OWN.cert.count("\n") + 1
"""Where the second certificate of a chain begins."""


def indented(text: str, prefix: str = "  ") -> str:
    return textwrap.indent(text, prefix)


def is_trusted(connect: Callable[[ssl.SSLContext], object]) -> bool:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.load_verify_locations(cadata=ROOT.cert)
    try:
        connect(client)
    except ssl.SSLCertVerificationError:
        return False
    return True


def openssl_serves_chain(tmp_path: Path, text: str) -> bool:
    """Give OpenSSL what the proxy makes of a file, and return whether a client that knows only the root trusts it."""
    (tmp_path / "site.pem").write_bytes(text.encode())
    (tmp_path / "read.pem").write_bytes(read_certificate(tmp_path / "site.pem", None))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "read.pem")

    def connect(client: ssl.SSLContext) -> None:
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        visitor = client.wrap_bio(down, up, server_hostname="localhost")
        for end in (visitor, server.wrap_bio(up, down, server_side=True)):
            with pytest.raises(ssl.SSLWantReadError):
                end.do_handshake()
        visitor.do_handshake()

    return is_trusted(connect)


def proxy_serves_chain(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as plain:
        return is_trusted(lambda client: client.wrap_socket(plain, server_hostname="localhost").close())


REPAIRED = {
    "indented": OWN.cert + indented(MIDDLE.cert) + OWN.key,
    "one space": OWN.cert + " " + MIDDLE.cert + OWN.key,
    "tabs and CRLF": (OWN.cert + indented(MIDDLE.cert, "\t") + OWN.key).replace("\n", "\r\n"),
    "no-break spaces": OWN.cert + indented(MIDDLE.cert, "\u00a0 ") + OWN.key,
    "byte order marks": "\ufeff" + OWN.cert + "\ufeff" + MIDDLE.cert + OWN.key,
    "all indented": indented(OWN.cert + MIDDLE.cert + OWN.key),
    "first indented": indented(OWN.cert) + MIDDLE.cert + OWN.key,
    "joined and indented": OWN.cert.strip() + indented(MIDDLE.cert) + OWN.key,
    "joined to the key": OWN.cert + OWN.key.strip() + MIDDLE.cert,
    "old label": OWN.cert + indented(MIDDLE.cert.replace(" CERTIFICATE", " X509 CERTIFICATE")) + OWN.key,
    "notes": OWN.cert + "Bag Attributes\n  subject=CN = middle\n" + MIDDLE.cert + OWN.key,
}

REPORTED = {
    "label": "intermediate: " + MIDDLE.cert,
    "quoted mail": indented(MIDDLE.cert, "> "),
    "one line": MIDDLE.cert.replace("\n", "\\n") + "\n",
    "spaces for newlines": MIDDLE.cert.replace("\n", " ") + "\n",
    "no beginning": MIDDLE.cert[100:],
    "a dash is missing": MIDDLE.cert[1:],
    "typographic dashes": MIDDLE.cert.replace("-----", "\u2014\u2013"),
    "indented and damaged": indented(MIDDLE.cert[:100] + MIDDLE.cert[200:]),
    "with trust settings": MIDDLE.cert.replace(" CERTIFICATE", " TRUSTED CERTIFICATE"),
    "no markers": "".join(MIDDLE.cert.splitlines(keepends=True)[1:-1]),
    "markers in lower case": MIDDLE.cert.replace("BEGIN CERTIFICATE", "begin certificate").replace("END C", "end c"),
    "no-break spaces in the markers": MIDDLE.cert.replace(" ", "\u00a0"),
    "PKCS #7": MIDDLE.cert.replace(" CERTIFICATE", " PKCS7"),
}


@pytest.mark.parametrize("name", REPAIRED)
def test_an_untidy_chain_is_served_whole(name, tmp_path, caplog):
    assert openssl_serves_chain(tmp_path, REPAIRED[name])
    assert not caplog.text


@pytest.mark.parametrize("name", REPORTED)
def test_a_certificate_that_is_left_out_gets_a_warning(name, tmp_path, caplog):
    """The file is not refused, because browsers can fetch a missing intermediate."""
    assert not openssl_serves_chain(tmp_path, OWN.cert + REPORTED[name] + OWN.key)
    [warning] = caplog.messages
    assert f"site.pem has a certificate that is left out of the chain, at line {SECOND_LINE}." in warning


def test_a_binary_certificate_gets_a_warning(tmp_path, caplog):
    """Many authorities offer their intermediate certificates in DER format."""
    (tmp_path / "site.pem").write_bytes(OWN.cert.encode() + ssl.PEM_cert_to_DER_cert(MIDDLE.cert))
    (tmp_path / "site.key").write_text(OWN.key)
    read_certificate(tmp_path / "site.pem", tmp_path / "site.key")
    [warning] = caplog.messages
    assert f"site.pem has a binary certificate that is left out of the chain, at line {SECOND_LINE}." in warning


@pytest.mark.parametrize("comment", [indented(MIDDLE.cert, "# "), indented(MIDDLE.cert, "  ;"), "#" + MIDDLE.cert])
def test_a_commented_out_certificate_stays_out(comment, tmp_path, caplog):
    assert not openssl_serves_chain(tmp_path, OWN.cert + comment + OWN.key)
    assert openssl_serves_chain(tmp_path, comment + OWN.cert + MIDDLE.cert + OWN.key)
    assert not caplog.text


def test_an_indented_certificate_does_not_displace_the_sites_own(tmp_path, caplog):
    assert openssl_serves_chain(tmp_path, indented(ROOT.cert) + OWN.cert + MIDDLE.cert + OWN.key)
    assert "at line 1." in caplog.text


def test_a_label_before_the_sites_own_certificate_is_explained(tmp_path):
    with pytest.raises(UserError, match="at line 1"):
        openssl_serves_chain(tmp_path, "site: " + OWN.cert + MIDDLE.cert + OWN.key)


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_a_start_and_a_reload_repair_the_chain_or_warn(site, tmp_path):
    pem = tmp_path / "site.pem"
    pem.write_text(OWN.cert + REPORTED["label"] + OWN.key)
    proxy = site.proxy("--cert", pem)
    assert not proxy_serves_chain(proxy.port)
    assert proxy.log.read_text().count("left out of the chain") == 1

    pem.write_text(OWN.cert + indented(MIDDLE.cert) + REPORTED["quoted mail"] + OWN.key)
    proxy.process.send_signal(signal.SIGHUP)
    proxy.logs("reloaded the certificate")
    assert proxy_serves_chain(proxy.port)
    assert proxy.log.read_text().count("left out of the chain") == 2

    pem.write_text(OWN.cert + MIDDLE.cert[:100] + MIDDLE.cert[200:] + OWN.key)
    proxy.process.send_signal(signal.SIGHUP)
    wait_for(lambda: proxy.log.read_text().count("left out of the chain") == 3, "a warning about the damage")


@pytest.mark.parametrize("name", ["indented", "joined to the key"])
def test_a_printed_configuration_warns_of_what_only_the_proxy_repairs(name, site, tmp_path, caplog):
    """HAProxy then reads the file by itself."""
    (tmp_path / "site.pem").write_text(REPAIRED[name])
    done = command("proxy", "shop", "--print-config", "--cert", str(tmp_path / "site.pem"), cell=site.hosts)
    assert "left out of the chain" in done.stderr + caplog.text
