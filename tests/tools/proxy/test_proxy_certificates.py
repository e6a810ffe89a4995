"""The proxy announces the end of its certificate, and no file stops it from serving with the previous one."""

import asyncio
import os
import random
import signal
import socket
import ssl
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import synod
from _waiting import PATIENCE_S, wait_for, wait_until
from synod.tools.proxy import ProxyOptions, _haproxy, _proxy, find_haproxy, run_proxy
from synod.tools.proxy._expiry import ExpiryWatch
from tools.proxy.proxy_parts import site as site

NOW = datetime.now(UTC).replace(microsecond=0)
KEY = ec.generate_private_key(ec.SECP256R1())
KEY_PEM = KEY.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def certificate(first_day: float = -1, last_day: float = 89) -> bytes:
    """Return a new certificate for `KEY` that is valid between these days from now."""
    name = x509.Name.from_rfc4514_string("CN=localhost")
    begins, ends = NOW + timedelta(first_day), NOW + timedelta(last_day)
    builder = x509.CertificateBuilder(name, name, KEY.public_key(), x509.random_serial_number(), begins, ends)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def shown(port: int) -> bytes:
    return ssl.get_server_certificate(("127.0.0.1", port), timeout=PATIENCE_S).encode()


@pytest.mark.parametrize(
    ("chain", "expected"),
    [
        ([(-75, 15)], []),
        ([(-77, 13)], ["the certificate in use expires on"]),
        ([(-4, 2)], []),
        ([(-5, 1)], ["the certificate in use expires on"]),
        ([(-91, -1)], ["the certificate in use expired on"]),
        ([(1, 91)], ["the certificate in use is not valid before"]),
        ([(-1, 89), (-900, -1)], ["certificate 2 of the chain in use expired on"]),
        ([(-88, 2), *[(-900, -1)] * 9], ["the certificate in use expires on", "certificate 2", "certificate 3"]),
    ],
)
def test_which_dates_get_a_warning(chain, expected, caplog):
    ExpiryWatch(b"".join(certificate(*days) for days in chain), Path("site.pem")).check(NOW)
    assert len(caplog.messages) == len(expected)
    assert all(map(str.startswith, caplog.messages, expected, strict=False))


def test_a_warning_is_repeated_hourly_and_the_expiry_is_announced_at_once(caplog):
    watch = ExpiryWatch(certificate(-90, 1.5 / 24), Path("site.pem"))
    for minutes, words in ((0, ["expires"]), (59, []), (60, ["expires"]), (89, []), (91, ["expired"]), (92, [])):
        caplog.clear()
        watch.check(NOW + timedelta(minutes=minutes))
        assert [message.split()[4] for message in caplog.messages] == words


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_the_proxy_starts_with_an_expired_certificate_and_watches_the_one_in_use(site, tmp_path):
    pem = tmp_path / "site.pem"
    pem.write_bytes(certificate(-91, -1) + KEY_PEM)
    proxy = site.proxy("--cert", pem)
    proxy.logs("the certificate in use expired on")
    pem.write_bytes(certificate(-88, 2) + KEY_PEM)
    proxy.process.send_signal(signal.SIGHUP)
    proxy.logs("the certificate in use expires on")


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_no_file_freezes_a_reload(site, tmp_path):
    pem, first = tmp_path / "site.pem", certificate()
    pem.write_bytes(first + KEY_PEM)
    proxy = site.proxy("--cert", pem)
    many_keys = b"-----BEGIN PRIVATE KEY-----\n" * 26_000 + b"-----END \n" * 26_000
    for count, (content, expected) in enumerate(
        (
            (certificate() * 600 + KEY_PEM, "limited to 140 KiB"),
            (certificate() * 3_000 + KEY_PEM, "larger than the limit of 1 MiB"),
            (certificate() + many_keys, "incomplete certificate or key"),
            (b"", "has no certificate"),
            (random.Random(1).randbytes(100_000), "is not UTF-8"),
            (None, "within 5 s"),
        ),
        1,
    ):
        pem.unlink()
        if content is None:
            os.mkfifo(pem)
        else:
            pem.write_bytes(content)
        proxy.process.send_signal(signal.SIGHUP)
        wait_for(lambda: proxy.log.read_text().count("stays in use") == count, expected)  # noqa: B023 -- called at once
        assert expected in proxy.log.read_text().splitlines()[-1]
        assert shown(proxy.port) == first
    proxy.process.terminate()
    assert proxy.process.wait(PATIENCE_S) == 0
    assert len(proxy.haproxy_pids()) == 1


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_an_untidy_file_works_at_a_reload_and_at_a_start(site, tmp_path):
    """A file that only a reload accepts would end the proxy when HAProxy has to start again."""
    pem = tmp_path / "site.pem"
    pem.write_bytes(certificate() + KEY_PEM)
    proxy = site.proxy("--cert", pem)
    for spoil in (
        lambda text: text.replace(b"\n", b"\r\n"),
        lambda text: b"\xef\xbb\xbf" + text.replace(b"-----\n-----", b"-----\n\xe9\n\xc3\xa9\n-----"),
        lambda text: b"#" * (_haproxy.RELOAD_BYTES_MAX - len(text) - 1) + b"\n" + text,
        lambda text: text.replace(b"\n", b"\n\n \n"),
    ):
        renewed = certificate()
        pem.write_bytes(spoil(renewed + KEY_PEM))
        proxy.process.send_signal(signal.SIGHUP)
        wait_for(lambda: shown(proxy.port) == renewed)  # noqa: B023 -- called at once
    os.kill(*proxy.haproxy_pids(), signal.SIGKILL)
    proxy.logs("has failed")
    assert shown(proxy.port) == renewed


@pytest.mark.slow
@pytest.mark.requires("haproxy")
def test_a_file_that_is_too_large_for_a_reload_starts_with_a_warning(site, tmp_path):
    (tmp_path / "site.pem").write_bytes(certificate() * 600 + KEY_PEM)
    site.proxy("--cert", tmp_path / "site.pem").logs("too large for SIGHUP")


@pytest.mark.slow
@pytest.mark.requires("haproxy")
async def test_a_reload_survives_a_hanging_file_system_and_small_socket_buffers(site, tmp_path, monkeypatch, caplog):
    pem, urls, responds, socketpair = tmp_path / "site.pem", [], threading.Event(), socket.socketpair
    handlers = {}
    monkeypatch.setattr(_proxy, "add_signal_handler", lambda _, number, handle: handlers.update({number: handle}))
    caplog.set_level("INFO", "synod.proxy")

    def small_pair():
        pair = socketpair()
        pair[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
        pair[0].settimeout(5)  # so that a blocking write fails the test, instead of freezing it
        return pair

    pem.write_bytes(certificate() * 200 + KEY_PEM)
    async with synod.connect(site.hosts) as cell:
        options = ProxyOptions("shop", "127.0.0.1", 0, "weighted", certificate=pem)
        running = asyncio.create_task(run_proxy(cell, options, find_haproxy(), urls.append))
        try:
            await wait_until(lambda: urls)
            with monkeypatch.context() as patch:
                patch.setattr(_proxy, "READ_S", 0.1)
                patch.setattr(_proxy, "read_certificate", lambda *_: responds.wait())
                handlers[signal.SIGHUP]()
                await wait_until(lambda: "file system responds. The previous certificate" in caplog.text)
            monkeypatch.setattr(socket, "socketpair", small_pair)
            handlers[signal.SIGHUP]()
            await wait_until(lambda: "reloaded" in caplog.text or "did not accept" in caplog.text)
            assert "reloaded the certificate" in caplog.text
        finally:
            responds.set()
            running.cancel()
            await asyncio.wait([running])


@pytest.mark.slow
def test_the_search_for_a_key_takes_linear_time(tmp_path):
    """A quadratic search takes minutes for this file. It holds the interpreter's lock, so it runs in another process."""
    pem = tmp_path / "site.pem"
    pem.write_bytes(certificate() + b"-----BEGIN PRIVATE KEY-----" * 28_000 + b"-----END " * 28_000 + KEY_PEM)
    program = "import sys, synod.certs as certs; print(certs.private_key_in(open(sys.argv[1]).read()), end='')"
    done = subprocess.run([sys.executable, "-c", program, pem], check=True, timeout=PATIENCE_S, capture_output=True)
    assert done.stdout == KEY_PEM
