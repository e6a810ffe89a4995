"""The loop of `synod proxy`: read the list of machines, update HAProxy, and react to signals.

The loop is the command's main task, so an unexpected error ends the command, and HAProxy with it.
"""

import asyncio
import contextlib
import dataclasses
import errno
import logging
import os
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final

from synod.base import SHARDS_PATH, SynodError, UserError
from synod.client import Cell, Unavailable
from synod.client.recipes import Cache
from synod.runtime.background import reported
from synod.runtime.own_address import addresses_of
from synod.runtime.platform import add_signal_handler
from synod.runtime.resolver import in_thread
from synod.tools.common import not_ignored

from ._backend import ServerStatus
from ._certificate import check_haproxy_reads_chain, find_key, read_certificate
from ._config import POLICIES, Listeners, standalone_config
from ._discovery import Discovery
from ._expiry import ExpiryWatch
from ._haproxy import RELOAD_BYTES_MAX, HAProxyFailed
from ._machines import Address, machines_of
from ._options import ProxyOptions
from ._processes import Processes

_log: Final = logging.getLogger("synod.proxy")

STEP_S: Final = 0.2
"""Changes within this time are applied together. It is well below the second for which a stopping instance accepts requests."""

STALE_S: Final = 2.0
"""Time without a fresh view of the cell that is worth a warning. An election is shorter."""

DRAIN_S: Final = 30.0
"""Longest wait for the requests in flight at a stop, as in `synod run`."""

READ_S: Final = 5.0
"""Longest wait for the files of the certificate, which may be pipes, or on a network file system that hangs."""

IDLE_S: Final = 2.0
"""Wait at a stop for connections without a request: the end of a response may still be in HAProxy's buffer."""


async def current_config(cell: Cell, options: ProxyOptions) -> str:
    """Return a configuration with the machines that run now.

    It retries no write that it has sent, because nothing updates it when a later release stops storing responses.

    Raises:
        UserError: there is no such machine, or HAProxy would skip a certificate or not find the file of `--key`.
    """
    if options.certificate is not None:
        _check_haproxy_finds_key(options.certificate, options.key)
        if os.access(options.certificate, os.R_OK):  # the file may be on another machine
            check_haproxy_reads_chain(options.certificate)
    async with _instances(cell, options.service) as instances:
        machines, warnings = machines_of(instances.view, is_weighted=POLICIES[options.policy].is_weighted)
    for warning in warnings:
        _log.warning("%s", warning)
    if not machines.weights:
        raise UserError(
            f"no usable instance of {options.service} is running, so the configuration would have no servers. "
            "Start the service, or check its name with `synod services`."
        )
    return standalone_config(dataclasses.replace(machines, stores_responses=False), options, _own_address(options))


def _check_haproxy_finds_key(chain: Path, key: Path | None) -> None:
    """HAProxy 2.6 has no setting for the key's file."""
    expected = Path(f"{chain}.key")
    advice = f"HAProxy by itself finds the private key only in {chain} or {expected}, so link {expected} to"
    if key not in (None, chain, expected):
        raise UserError(f"{advice} {key}, and omit --key with --print-config.")
    with contextlib.suppress(UserError):  # the files may be on another machine
        if (found := find_key(chain)) not in (chain, expected):
            _log.warning("%s %s.", advice, found)


async def run_proxy(cell: Cell, options: ProxyOptions, program: str, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGTERM or SIGINT. `on_ready` gets the proxy's URL.

    Raises:
        UserError: the port or the certificate is unusable, or HAProxy does not start.
        Unavailable: the client of the cell has given up.
    """
    address = _own_address(options)
    with contextlib.ExitStack() as sockets:
        main, redirect = sockets.enter_context(_listen(address, "--port")), None
        if options.redirect_port is not None:
            redirect = sockets.enter_context(_listen(address._replace(port=options.redirect_port), "--redirect-port"))
        listeners = Listeners(main, redirect)
        address = address._replace(port=main.getsockname()[1])
        async with _instances(cell, options.service) as instances:
            processes = Processes(program, listeners, replace(options, port=address.port))
            try:
                proxy = _Proxy(instances, processes, options)
                await proxy.start()
                on_ready(f"{'https' if options.certificate else 'http'}://{address}")
                await proxy.serve()
                await processes.stop_accepting()
                for listener in listeners.sockets():
                    with contextlib.suppress(OSError):  # only Linux can do this to a listening socket
                        listener.shutdown(socket.SHUT_RD)  # refuses new callers, although HAProxy still has the socket
                await proxy.drain()
            finally:
                await processes.kill()


class _Proxy:
    def __init__(self, instances: Cache, processes: Processes, options: ProxyOptions) -> None:
        self._instances, self._processes, self._options = instances, processes, options
        self._discovery = Discovery(options.service, is_weighted=POLICIES[options.policy].is_weighted)
        self._certificate: bytes | None = None
        """The last one that HAProxy has accepted. A restart must not depend on what is in the file by then."""
        self._expiry: ExpiryWatch | None = None
        self._must_reload = False
        self._stop_signals = 0
        self._fresh_at_s: float | None = time.monotonic()
        """When the view of the cell was last fresh; None after the warning that it is stale."""
        self._problems: dict[Address, str] = {}

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        add_signal_handler(loop, signal.SIGHUP, self._request_reload)
        for number in not_ignored(signal.SIGTERM, signal.SIGINT):
            add_signal_handler(loop, number, self._request_stop)
        self._discovery.update(self._instances.view)
        path = self._options.certificate
        if path is None:
            await self._start_haproxy(None)
            return
        certificate = await self._read_certificate(path)
        await self._start_haproxy(certificate)
        self._expiry = ExpiryWatch(certificate, path)
        if len(certificate) > RELOAD_BYTES_MAX:
            _log.warning(
                "%s is too large for SIGHUP, and clients may refuse so long a chain. Keep only the site's certificate, its "
                "intermediates and its key.",
                path,
            )

    async def serve(self) -> None:
        watch_end = reported("the proxy's watch on the cell", asyncio.create_task(_end_of(self._instances)))
        try:
            while not self._stop_signals:
                await self._step()
                await asyncio.sleep(STEP_S)
                if watch_end.done():
                    raise Unavailable(
                        "the proxy has stopped, because it can no longer watch the cell. Check its credentials, and "
                        "start it again."
                    )
        finally:
            watch_end.cancel()

    async def _step(self) -> None:
        self._log_freshness()
        self._discovery.update(self._instances.view)
        await self._processes.follow(self._discovery.machines)
        self._log_health()
        if not self._processes.can_follow(self._discovery.machines):
            await self._start_haproxy(self._certificate)
        if self._must_reload:
            self._must_reload = False
            await self._reload_certificate()
        if self._expiry is not None:
            self._expiry.check(datetime.now(UTC))

    async def drain(self) -> None:
        """Wait for the requests in flight. A second signal ends the wait."""
        _log.info("stopping; requests in flight have %g s to finish", DRAIN_S)
        began_s = busy_s = time.monotonic()
        while self._stop_signals == 1 and time.monotonic() < min(began_s + DRAIN_S, busy_s + IDLE_S):
            await self._processes.follow(self._discovery.machines)
            if not self._processes.connections:
                return
            if self._processes.requests:
                busy_s = time.monotonic()
            await asyncio.sleep(STEP_S)
        if self._processes.requests:
            _log.warning("canceling the requests that are still in flight (%d)", self._processes.requests)

    def _request_reload(self) -> None:
        self._must_reload = True

    def _request_stop(self) -> None:
        self._stop_signals += 1

    async def _read_certificate(self, path: Path) -> bytes:
        try:
            async with asyncio.timeout(READ_S):
                return await in_thread(lambda: read_certificate(path, self._options.key))
        except TimeoutError:
            raise UserError(
                f"cannot read {path} and its key within {READ_S:g} s. Check that both are regular files, and that their file system responds."
            ) from None

    async def _start_haproxy(self, certificate: bytes | None) -> None:
        try:
            await self._processes.replace(self._discovery.machines, certificate)
        except (HAProxyFailed, OSError) as failure:
            advice = "Check that `haproxy -v` shows 2.6 or newer."
            if certificate != self._certificate:
                advice = f"Check that {self._options.certificate} and its private key are undamaged PEM files."
            raise UserError(f"HAProxy did not start ({failure}). {advice}") from failure
        self._certificate = certificate

    async def _reload_certificate(self) -> None:
        if self._options.certificate is None:
            _log.info("ignoring SIGHUP, because there is no --cert to read again")
            return
        try:
            certificate = await self._read_certificate(self._options.certificate)
            await self._processes.set_certificate(certificate)
        except UserError as error:
            _log.error("%s. The previous certificate stays in use.", str(error).removesuffix("."))
        except HAProxyFailed as failure:
            _log.error(
                "HAProxy did not accept %s (%s). The previous certificate stays in use.",
                self._options.certificate,
                failure,
            )
        else:
            self._certificate = certificate
            _log.info("reloaded the certificate %s", self._options.certificate)
            self._expiry = ExpiryWatch(certificate, self._options.certificate)

    def _log_freshness(self) -> None:
        if self._instances.is_fresh:
            if self._fresh_at_s is None:
                _log.info("following the cell again")
            self._fresh_at_s = time.monotonic()
        elif self._fresh_at_s is not None and time.monotonic() - self._fresh_at_s > STALE_S:
            self._fresh_at_s = None
            _log.warning("cannot read the cell; see `synod status`. Keeping the last list; health checks decide.")

    def _log_health(self) -> None:
        health = self._processes.health
        self._problems = {address: self._problems.get(address, "") for address in health}
        for address, status in health.items():
            if status.http_status == "0":  # HAProxy forgets the status during the next check
                continue
            problem = _problem_of(status, self._discovery.machines.mount_path)
            if problem == self._problems[address]:
                continue
            self._problems[address] = problem
            if problem:
                _log.warning("%s %s", address, problem)
            else:
                _log.info("%s passes its health check", address)


def _problem_of(status: ServerStatus, mount_path: str) -> str:
    """Return what is wrong with a machine's health check; empty if nothing is."""
    if not status.is_up:
        reason = f"status {status.http_status}" if status.http_status else "no response"
        return f"fails its health check ({reason}), and gets no requests"
    if status.check == "L7OK" and status.http_status != "200":
        return (
            f"responds to its health check with {status.http_status}, so it gets requests even when it is not ready. "
            f"Let {mount_path}/.synod/ready reach the service."
        )
    return ""


def _instances(cell: Cell, service: str) -> Cache:
    return Cache(cell, f"{SHARDS_PATH}/{service}/instances")


async def _end_of(instances: Cache) -> None:
    """Return once the view will never be updated again. An outage of the cell is no such end."""
    while True:
        try:
            await instances.wait_until(lambda _: False)
        except Unavailable:
            return
        except SynodError as refusal:
            _log.warning("cannot read the instances, and will try again: %s", refusal)


def _own_address(options: ProxyOptions) -> Address:
    found = [ip_address(text) for text in addresses_of(options.host.strip("[]"))]
    if not found:
        raise UserError(f"--host {options.host!r} does not resolve. Pass an address of this machine, or 0.0.0.0.")
    return Address(min(found, key=lambda ip: ip.version), options.port)


def _listen(address: Address, option: str) -> socket.socket:
    is_ipv6 = isinstance(address.ip, IPv6Address)
    try:
        return socket.create_server(
            (str(address.ip), address.port),
            family=socket.AF_INET6 if is_ipv6 else socket.AF_INET,
            backlog=socket.SOMAXCONN,
            dualstack_ipv6=is_ipv6 and socket.has_dualstack_ipv6(),
        )
    except OSError as error:
        number = error.errno or 0
        advice = {
            errno.EADDRINUSE: f"Stop the program that uses the port, or pass another {option}.",
            errno.EACCES: "A port below 1024 needs the capability CAP_NET_BIND_SERVICE.",
        }.get(number, "Pass an address of this machine as --host.")
        raise UserError(f"cannot listen on {address}: {os.strerror(number)}. Nothing was started. {advice}") from error
