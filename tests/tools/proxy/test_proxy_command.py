"""`synod proxy` with a real HAProxy. `tests/deploy/deploy_proxy.py` has the faults that need several machines."""

import asyncio
import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from websockets.sync.client import connect

import synod
from _cells import STEADY, clean_environment, listening, sentence
from _cells import synod as command
from _certificates import replica_files
from _cgroups import Cgroups
from _docs import page
from _waiting import PATIENCE_S, wait_for
from synod.client import Unavailable
from synod.tools.proxy import ProxyOptions, _haproxy, _proxy, find_haproxy, run_proxy
from synod.tools.proxy._config import SPARE_SERVERS
from synod.tools.proxy._machines import machines_of
from tools.cli.user_cell import Cell, connected, login
from tools.proxy.proxy_parts import INSTANCES, STREAM, Machine, Proxy, call, create_parents, entry
from tools.proxy.proxy_parts import site as site
from tools.runner.runner_process import Running, refuses

pytestmark = [pytest.mark.slow, pytest.mark.requires("haproxy")]

KEY = {"Idempotency-Key": "7f3a"}


@pytest.mark.parametrize(
    ("policy", "least", "most"), [("round_robin", 98, 102), ("weighted_round_robin", 157, 163), ("random", 55, 145)]
)
def test_a_policy_gives_each_machine_its_share(site, policy, least, most):
    """A drained machine has no share."""
    heavy, _, drained = site.machine(4), site.machine(), site.machine(0)
    proxy = site.proxy("--policy", policy)
    shares = Counter(call(proxy.port)[1] for _ in range(200))
    assert least <= shares[heavy.address] <= most
    assert not drained.paths


def test_the_default_policy_balances_requests_in_flight_by_weight(site):
    """The machine with four times the weight holds four times the streams."""
    heavy, _ = site.machine(4), site.machine()
    proxy = site.proxy()
    streams = [site.request(proxy, "/stream").getresponse() for _ in range(20)]
    assert 0.75 <= len(heavy.paths) / len(streams) <= 0.85


def test_it_follows_the_machines_without_a_reload(site):
    """It starts before the service, logs each change, keeps a stream open, and outlives the cell."""
    proxy = site.proxy()
    proxy.logs("no usable instance of shop")
    assert call(proxy.port)[0] == 503
    first = site.machine()
    proxy.serves_from(first)
    stream = site.request(proxy, "/stream", STREAM).getresponse()

    second, third = site.machine(), site.machine()
    site.publish(first.address, 0)
    proxy.logs(f"{first.address} now has weight 0")
    site.client.delete(f"{INSTANCES}/{first.address}")
    proxy.logs(f"removed {first.address}")
    proxy.serves_from(second, third)
    first.finish.set()
    assert stream.read().decode() == first.address

    site.cell_stack.close()
    second.health = 503
    proxy.logs("cannot read the cell")
    proxy.logs(f"{second.address} fails its health check (status 503)")
    proxy.serves_from(third)
    assert len(proxy.haproxy_pids()) == 1


def test_more_machines_than_spare_servers_get_a_new_process(site):
    """The old process finishes its stream, and then ends."""
    first, proxy = site.machine(), site.proxy()
    connection = site.request(proxy, "/stream")
    stream = connection.getresponse()
    for number in range(SPARE_SERVERS):
        site.publish(f"127.0.1.{number + 1}:{first.server_port}", 0)
    last = site.machine()
    wait_for(lambda: len(proxy.haproxy_pids()) == 2)
    first.finish.set()
    assert stream.read().decode() == first.address
    connection.close()
    wait_for(lambda: not Path(f"/proc/{proxy.haproxy_pids()[0]}").exists())
    proxy.serves_from(first, last)


def test_only_safe_requests_are_retried_and_only_once(site):
    """A write needs the caller's key and stored responses everywhere. The retry goes to another machine."""
    machines, proxy = [site.machine() for _ in range(3)], site.proxy()

    def attempts(*request) -> int:
        for machine in machines:
            machine.paths.clear()
        assert call(proxy.port, *request)[0] in (502, 503)
        assert all(len(machine.paths) <= 1 for machine in machines)
        return sum(len(machine.paths) for machine in machines)

    def late_body():
        time.sleep(0.1)  # a slow caller
        yield b"x"

    for path in ("/crash", "/503"):
        assert attempts(path) == attempts(path, "POST", b"x" * 140 * 1024, KEY) == 2
        assert attempts(path, "POST", late_body(), {**KEY, "Content-Length": "1"}) == 2
        assert attempts(path, "POST") == attempts(path, "PUT") == attempts(path, "POST", b"x" * 200_000, KEY) == 1
        assert (attempts(path, "POST", b"", STREAM), attempts(path, "POST", b"", STREAM | KEY)) == (1, 2)
        for empty in ("", '""', "\xa0"):
            assert attempts(path, "POST", b"", {"Idempotency-Key": empty}) == 1
    site.publish(machines[0].address, stores_responses=False)
    wait_for(lambda: attempts("/crash", "POST", b"", KEY) == 1)
    assert attempts("/crash") == 2
    site.publish(machines[0].address)
    wait_for(lambda: attempts("/crash", "POST", b"", KEY) == 2)
    assert len(proxy.haproxy_pids()) == 1


def test_a_busy_machine_stays_and_sees_its_callers_leave(site):
    """Admission depends on both. Middleware that intercepts the health check only causes a warning."""
    machine = site.machine()
    machine.check_delay_s, machine.health = 2, 401
    proxy = site.proxy()
    connection = site.request(proxy, "/hold")
    proxy.logs("health check with 401")
    assert call(proxy.port)[0] == 200
    assert not machine.caller_left.is_set()
    connection.close()
    wait_for(machine.caller_left.is_set)


def test_haproxy_is_restarted_and_ends_with_the_command(site):
    """No caller is refused meanwhile. It also runs with few file descriptors, and outside of PATH."""
    machine = site.machine()
    proxy = site.proxy(prefix=("/bin/sh", "-c", 'ulimit -n 256 && exec "$@"', "sh"), PATH="/usr/bin:/bin")
    os.kill(proxy.haproxy_pids()[0], signal.SIGKILL)
    proxy.logs("exit code -9")
    assert call(proxy.port) == (200, machine.address)
    proxy.process.send_signal(signal.SIGHUP)
    proxy.logs("ignoring SIGHUP")
    proxy.process.kill()
    try:
        wait_for(lambda: refuses(proxy.port))
    except AssertionError:
        os.kill(proxy.haproxy_pids()[-1], signal.SIGKILL)
        raise


def test_a_kill_for_lack_of_memory_is_explained(site, tmp_path):
    cgroups = Cgroups(tmp_path / "kernel")
    site.machine()
    proxy = site.proxy(**cgroups.environment())
    cgroups.kill(proxy.haproxy_pids()[0])
    proxy.logs("exit code -9. The kernel killed it for lack of memory")


def test_a_stop_lets_requests_finish(site):
    """New callers are refused, so that they try another proxy."""
    machine, proxy = site.machine(), site.proxy()
    stream = site.request(proxy, "/stream", STREAM).getresponse()
    proxy.process.terminate()
    wait_for(lambda: refuses(proxy.port))
    machine.finish.set()
    assert stream.read().decode() == machine.address
    assert proxy.process.wait(PATIENCE_S) == 0


def test_ipv6(site):
    """On both sides, from the configuration and through the runtime API."""
    try:
        first = site.machine(host="::1")
    except OSError:
        pytest.skip("this machine has no IPv6")
    proxy, second = site.proxy("--host", "::1"), site.machine(host="::1")
    wait_for(lambda: {call(proxy.port, host="::1")[1] for _ in range(4)} == {first.address, second.address})


STORING = """
import synod
from fastapi import FastAPI

api, app = FastAPI(), FastAPI()
api.post("/items/{sku}")(lambda sku: None)
app.mount("/v1", synod.Service("shop", api, key="/items/{sku}", state=True, atomic=True))
"""


@pytest.mark.parametrize(
    ("addition", "cause"),
    [
        ("", ""),
        ('app.post("/outer")(lambda: None)', "the route /outer"),
        ('api.mount("/inner", synod.Service("inner", FastAPI(), key="/{id}"))', "the service inner"),
    ],
    ids=["plain mount", "outer route", "nested service"],
)
def test_writes_are_retried_only_if_the_service_handles_all_of_them(site, tmp_path, addition, cause):
    """Other code stores no response, so a retry would apply its write twice."""
    environment = clean_environment(PYTHONUNBUFFERED="1", SYNOD_CELL=site.hosts)
    running = Running(tmp_path, 1, STORING + addition, keys=(), env=environment)
    site.stack.callback(running.end)
    running.wait_said("1 instance at")

    async def discover():
        async with synod.Cell(site.hosts) as cell, _proxy._instances(cell, "shop") as instances:
            return machines_of(instances.view, is_weighted=True)

    machines, warnings = asyncio.run(discover())
    assert machines.stores_responses == (not cause)
    assert cause in "".join(warnings)


def test_the_printed_configuration_retries_no_sent_write(site):
    """The file outlives the release that it was printed for, and the next one may not store its responses."""
    site.publish("127.0.0.2:8000", stores_responses=True)
    assert "proc.stores_responses int(0)" in command("proxy", "shop", "--print-config", cell=site.hosts).stdout


MOUNTED = """
import synod
from fastapi import FastAPI, Request, WebSocket

api = FastAPI()

@api.post("/items/{sku}")
async def item(request: Request):
    names = sorted(name for name in request.headers if "forwarded" in name or "idempotency" in name)
    return [len(await request.body()), request.client.host, request.url.scheme, names]

@api.websocket("/echo")
async def echo(socket: WebSocket):
    await socket.accept()
    async for text in socket.iter_text():
        await socket.send_text(text)

app = FastAPI()
app.mount("/v1", synod.Service("shop", api, key="/items/{sku}"))
"""


def weak_certificate() -> bytes:
    """Return a readable certificate with its key, which is too short for HAProxy's OpenSSL."""
    key = rsa.generate_private_key(65_537, 1024)
    name, now = x509.Name.from_rfc4514_string("CN=localhost"), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM) + key_pem


def test_https_in_front_of_a_mounted_service(site, tmp_path):
    """Uploads and large headers pass, and forged ones do not. A WebSocket survives a renewal, and HTTPS a bad file."""
    pem = tmp_path / "my site.pem"

    def renew(number: int) -> bytes:
        files = replica_files(tmp_path, number)
        pem.write_text(files.cert.read_text() + files.key.read_text())
        return ssl.PEM_cert_to_DER_cert(files.cert.read_text())

    def shown() -> bytes:
        with tls.wrap_socket(socket.create_connection(("127.0.0.1", proxy.port)), server_hostname="localhost") as link:
            return link.getpeercert(binary_form=True)

    renew(1)
    tls = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    running = Running(tmp_path, 1, MOUNTED, keys=(), env=clean_environment(PYTHONUNBUFFERED="1", SYNOD_CELL=site.hosts))
    site.stack.callback(running.end)
    running.wait_said("1 instance at")
    assert " /v1/.synod/ready " in command("proxy", "shop", "--print-config", cell=site.hosts).stdout
    (tmp_path / "odd; folder").mkdir()
    proxy = site.proxy("--cert", pem, TMPDIR=str(tmp_path / "odd; folder"))
    caller = http.client.HTTPSConnection("127.0.0.1", proxy.port, context=tls, source_address=("127.0.0.5", 0))
    site.stack.callback(caller.close)
    for path in ("/v1/.synod/ready", "/.synod/ready"):
        caller.request("GET", path)
        response = caller.getresponse()
        response.read()
        assert response.status == 200

    with connect(
        f"wss://127.0.0.1:{proxy.port}/v1/echo", ssl=tls, sock=socket.create_connection(("127.0.0.1", proxy.port))
    ) as echo:
        renewed = renew(2)
        proxy.process.send_signal(signal.SIGHUP)
        proxy.logs("reloaded the certificate")
        assert {shown() for _ in range(8)} == {renewed}
        forged = dict.fromkeys(("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "Forwarded"), "127.0.0.6")
        caller.request("POST", "/v1/items/1", b"x" * 3_000_000, {**forged, "Cookie": "x" * 100_000})
        response = caller.getresponse()
        assert json.load(response) == [3_000_000, "127.0.0.5", "https", ["x-forwarded-for", "x-forwarded-proto"]]
        assert not response.will_close

        pem.write_bytes(weak_certificate())
        proxy.process.send_signal(signal.SIGHUP)
        proxy.logs("HAProxy did not accept")
        assert shown() == renewed
        renewed = renew(3)
        proxy.process.send_signal(signal.SIGHUP)
        wait_for(lambda: shown() == renewed)
        pem.write_text("half a file")
        proxy.process.send_signal(signal.SIGHUP)
        proxy.logs("has no certificate")
        assert shown() == renewed
        echo.send("still open")
        assert echo.recv(PATIENCE_S) == "still open"
    os.kill(*proxy.haproxy_pids(), signal.SIGKILL)
    proxy.logs("has failed")
    assert shown() == renewed


def test_the_manuals_read_only_user_is_enough(tmp_path):
    """The cell has TLS and logins. A service that the user may not read is an error."""
    with Cell(tmp_path, settings=STEADY) as cell, Machine() as machine:
        admin, user = login(tmp_path / "admin", "admin", cell.hosts), str(tmp_path / "proxy.toml")
        words = "user add shop-proxy --read-only --below /shards/shop --out"
        assert words in page("operations/proxy")
        added = command(*words.split(), user, environment={"SYNOD_CONFIG": admin})
        assert added.returncode == 0, added.stderr
        with Proxy(tmp_path, SYNOD_CONFIG=user) as proxy, connected(Path(admin)) as client:
            create_parents(client)
            client.create(f"{INSTANCES}/a", entry(machine.address))
            proxy.serves_from(machine)
        refused = command("proxy", "bank", "--port", "0", environment={"SYNOD_CONFIG": user})
        assert "/shards/bank" in sentence(refused.stderr)


def test_haproxy_accepts_the_printed_configuration(site, tmp_path):
    """It has no warning, with all options. Printing starts nothing, and contacts no machine."""
    site.publish("127.0.0.2:8000", mount_path="/a b")
    words = "proxy shop --host 0.0.0.0 --port 80 --print-config"
    assert words in page("operations/proxy")
    files = replica_files(tmp_path)
    Path(f"{files.cert}.key").symlink_to(files.key)
    for more in ("", f" --port 443 --cert {files.cert} --redirect-port 80 --acme-port 402 --trust 10.0.0.0/8,::1"):
        printed = command(*(words + more).split(), cell=site.hosts).stdout
        assert " 127.0.0.2:8000 weight 256" in printed
        (tmp_path / "printed").write_text(printed)
        subprocess.run([find_haproxy(), "-c", "-dW", "-f", tmp_path / "printed"], check=True)


def test_a_mistake_gets_one_sentence_with_the_cure(site, tmp_path):
    """The exit code is that of a usage error."""
    (tmp_path / "empty.pem").touch()
    files = replica_files(tmp_path)
    with listening() as port:
        for words, cure in (
            (("shop", "--port", port), "another --port"),
            (("shop", "--port", 0, "--cert", tmp_path / "missing.pem"), "Check --cert"),
            (("shop", "--port", 0, "--cert", tmp_path / "empty.pem"), "private key"),
            (("shop", "--port", 0, "--cert", files.cert, "--redirect-port", port), "another --redirect-port"),
            (("shop", "--cert", files.cert, "--key", files.key, "--print-config"), "link"),
            (("shop", "--key", files.key), "--cert"),
            (("shop", "--redirect-port", 80), "--cert"),
            (("shop", "--http2"), "--cert"),
            (("shop", "--cert", files.cert, "--http2", "--no-http2"), "only one"),
            (("shop", "--acme-port", 8080), "must differ"),
            (("shop", "--trust", "cdn.example"), "IP address"),
            (("shop", "--print-config"), "synod services"),
            (("a/b",), "use letters"),
        ):
            done = command("proxy", *map(str, words), cell=site.hosts)
            assert done.returncode == 2, done.stderr
            assert cure in sentence(done.stderr.splitlines()[-1])


def test_without_haproxy_it_names_the_package(monkeypatch, tmp_path):
    """Neither PATH nor the system's directories have the program."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(_haproxy, "_SYSTEM_PATH", str(tmp_path))
    with pytest.raises(synod.UserError, match="apt-get install haproxy"):
        find_haproxy()


@pytest.mark.parametrize(
    ("part", "error", "raised"),
    [
        ((_proxy.Discovery, "update"), RuntimeError, RuntimeError),
        ((_proxy.Cache, "_show"), synod.UserError, Unavailable),
    ],
)
async def test_a_bug_ends_the_proxy(site, monkeypatch, part, error, raised):
    """It must not keep serving with a list that nothing updates. After other errors, the cache starts again."""
    ports = []

    def on_ready(url: str) -> None:
        ports.append(int(url.rpartition(":")[2]))
        monkeypatch.setattr(*part, Mock(side_effect=error))
        site.machine()

    async with synod.connect(site.hosts) as cell, asyncio.timeout(PATIENCE_S):
        with pytest.raises(raised):
            await run_proxy(cell, ProxyOptions("shop", "127.0.0.1", 0, "weighted"), find_haproxy(), on_ready)
    assert refuses(*ports)


@pytest.mark.thorough
def test_a_request_does_not_hang_at_a_frozen_machine(site):
    """Its kernel still responds to TCP keepalive."""
    frozen, proxy = site.machine(), site.proxy()
    site.request(proxy, "/hold")
    wait_for(lambda: frozen.paths)
    frozen.check_delay_s = 900
    other = site.machine()
    site.client.delete(f"{INSTANCES}/{frozen.address}")
    wait_for(frozen.caller_left.is_set, patience_s=90)
    proxy.serves_from(other)
    assert len(proxy.haproxy_pids()) == 1
