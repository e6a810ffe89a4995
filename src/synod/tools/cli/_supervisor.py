"""The supervisor of `synod run`: it keeps several instances of a service running on one machine, behind one public port.

The instances share the listening socket, so no connection is lost when one of them shuts down. The supervisor handles each exit:

    an instance exits           what happens
    --------------------------  ---------------------------------------------------------------------
    after SIGTERM from here     the rest of its process group is killed; it has handed off its keys
    after SIGTERM from outside  a new instance starts as soon as the old one stops accepting requests
    for any other reason        the rest of its process group is killed, then its sessions are closed
                                so that other instances get its keys; a new instance starts

A hung instance is killed, which leads to the last row; see `_watchdog`.

The order in the last row matters: an instance's sessions must stay open as long as any of its processes is alive.

When all instances shut down, the supervisor closes its own copy of the socket first. The port then refuses connections as soon as
the last instance stops accepting them, while requests are still in flight. Otherwise the kernel would accept connections that no
process serves.

Start with `Supervisor.run`.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from synod.base import UserError, counted

from ._instance_process import InstanceProcess
from ._release import Releases
from ._run_logging import log
from ._watchdog import Watchdog

RESTART_DELAY_S: Final = 0.1
"""Delay before a dead instance is restarted. It doubles up to `RESTART_DELAY_S_MAX` while new instances keep crashing."""

RESTART_DELAY_S_MAX: Final = 5.0

HEALTHY_S: Final = 10.0
"""Uptime after which a crash no longer increases the restart delay."""

KILL_AFTER_S: Final = 10.0
"""Time beyond `linger` and `drain` after which an instance that does not end is killed. One that is not ready yet has nothing
to drain, and gets only this time."""


@dataclass(frozen=True, kw_only=True)
class SupervisorOptions:
    """How to run the instances."""

    count: int
    hosts: str
    """The addresses of the cell."""
    linger_s: float
    drain_s: float | None
    """None leaves the drain time to the code."""
    processes_max: int | None = None
    """How many instances can run at the same time, if the internal ports limit that."""
    is_reloading: bool = False
    end_sessions: Callable[[], None] | None = None
    """Ends the sessions of all dead processes, on a private cell whose sessions do not time out."""


class Supervisor:
    """Starts, replaces and stops the instances on this machine.

    Args:
        arguments: for the hidden command `synod instance`, without the socket.
        options: the number of instances, and how they shut down.
        host: the public address.
        port: the public port; 0 for any free port.
        releases: finds the code for each new instance.
        watchdog: kills instances that hang or start too slowly.
    """

    def __init__(
        self,
        arguments: list[str],
        options: SupervisorOptions,
        *,
        host: str,
        port: int,
        releases: Releases,
        watchdog: Watchdog,
    ) -> None:
        self.public = _listen(host, port)
        self.is_stopping = False
        self.restart_wanted = asyncio.Event()
        """Set by SIGHUP. Several signals during a restart mean one more restart."""
        self._options = options
        self._releases = releases
        self._watchdog = watchdog
        self._arguments = ["-m", "synod", "instance", "--fd", str(self.public.fileno()), *arguments]
        self._running: list[InstanceProcess] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._planned = 0  # instances that start after a pause
        self._is_filling = False  # whether missing instances are replaced
        self._is_announced = False
        self._unannounced = (
            0  # restarts whose old instances still run; each gets its line, since scripts may count them
        )
        self._pause_s = RESTART_DELAY_S

    @property
    def url(self) -> str:
        """The public address."""
        host, port = self.public.getsockname()[:2]
        return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"

    async def run(self, manage: Callable[[Supervisor], Coroutine[Any, Any, int]]) -> int:
        """Run until SIGTERM or SIGINT, then end all instances; return the exit code.

        Args:
            manage: starts and restarts the instances until it is cancelled, or returns an exit code:
                `restart_on_signal`, or `reload_on_changes` for development.
        """
        loop = asyncio.get_running_loop()
        managing = asyncio.create_task(manage(self))
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signalled, managing)
        loop.add_signal_handler(signal.SIGHUP, self.restart_wanted.set)
        try:
            await asyncio.wait([managing])
            return 0 if managing.cancelled() else managing.result()
        finally:
            self._leave()
            await self.stop_all()
            for task in tuple(self._tasks):
                task.cancel()

    def _signalled(self, managing: asyncio.Task[int]) -> None:
        if self.is_stopping:  # the second signal: do not wait for the runs under way
            for process in self._running:
                self._end(process, KILL_AFTER_S, signal.SIGINT)
        else:
            log.info("stopping; a second signal cancels the requests in flight")
            managing.cancel()
        self._leave()

    # -- start ----------------------------------------------------------------------------------------

    async def start_all(self) -> bool:
        """Start the instances, and return whether all became ready. From then on, missing ones are replaced."""
        starts, _ = await asyncio.wait([self._spawn(self._start()) for _ in range(self._options.count)])
        if not all(start.result() for start in starts):
            return False
        if not self._is_announced:
            self._is_announced = True
            them = "it" if self._options.count == 1 else "them"
            _say(
                f"{counted(self._options.count, 'instance')} at {self.url}; Ctrl-C stops {them}, SIGHUP restarts {them}"
            )
        self._check_drain()
        self._is_filling = True
        self._fill()
        return True

    async def _start(self) -> bool:
        """Start one instance, and return whether it became ready. Run this with `_spawn`: it must not be cancelled."""
        if self.is_stopping:
            return False
        release = self._releases.current()
        process = InstanceProcess([release.python, *self._arguments], self.public, release.directory, release.variables)
        self._running.append(process)
        try:
            await process.start()
        except OSError as error:  # no memory, too many processes, or a release without its virtualenv
            log.error("cannot start an instance: %s", error)
            process.settled.set()
            process.left.set()
            self._remove(process)
            return False
        self._spawn(self._watch(process))
        self._spawn(self._watchdog.watch(process))
        if process.is_stopping:  # it was asked to leave before it existed
            self._end(process)
        await process.settled.wait()
        if process.is_ready:
            log.info("instance %d is ready after %.1f s", process.pid, time.monotonic() - process.began)
        return process.is_ready

    def _check_drain(self) -> None:
        """Warn if a restart would cancel requests that the code allows to run longer."""
        short = [each for each in self._running if not each.is_stopping and each.drain_s < each.run_s]
        if short and not self._options.is_reloading:
            log.warning(
                "the code allows requests of %g s (run_s), but a restart cancels them after the drain time of %g s; "
                "pass --drain %g to let them finish",
                short[0].run_s,
                short[0].drain_s,
                short[0].run_s,
            )

    async def _watch(self, process: InstanceProcess) -> None:
        """Replace an instance that leaves unasked, and end the sessions that it leaves behind."""
        ending = asyncio.create_task(process.wait())
        await process.left.wait()
        if process.is_ready and not process.is_stopping and not self.is_stopping:
            what = f"exited ({_cause(ending.result())})" if ending.done() else "was told to stop by another process"
            log.warning("instance %d %s; starting another one", process.pid, what)
            if time.monotonic() - process.began > HEALTHY_S:
                self._pause_s = RESTART_DELAY_S
            self._fill()
        await ending
        await process.end_sessions(self._options.hosts)
        if self._options.end_sessions is not None:  # also those of its jobs, settings and subprocesses
            await asyncio.to_thread(self._options.end_sessions)
        self._remove(process)

    def _remove(self, process: InstanceProcess) -> None:
        self._running.remove(process)
        process.ended.set()
        self._fill()

    def _missing(self) -> int:
        """Return how many more instances must be started."""
        if not self._is_filling or self.is_stopping:
            return 0
        staying = sum(not process.is_stopping and not process.left.is_set() for process in self._running)
        return self._options.count - staying - self._planned

    def _fill(self) -> None:
        """Start as many instances as are missing, after a pause."""
        for _ in range(self._missing()):
            self._planned += 1
            self._spawn(self._start_later())

    async def _start_later(self) -> None:
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(self._pause_s * 2, RESTART_DELAY_S_MAX)
        self._planned -= 1
        if self._missing() > 0:
            await self._start()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # -- restart --------------------------------------------------------------------------------------

    async def restart_on_signal(self) -> int:
        """Start the instances, and restart them after each SIGHUP. Return the exit code 1 if the first start fails."""
        if not await self.start_all():
            log.error("an instance did not start: see the messages above")
            return 1
        announcing: asyncio.Task[None] | None = None
        while True:
            await self.restart_wanted.wait()
            self.restart_wanted.clear()
            if announcing is not None:  # a deploy script would take that report for the result of this restart
                announcing.cancel()
            log.info("restarting the instances in %s", self._releases.current().directory)
            if link := self._releases.ignored_link():
                log.warning(
                    "the link %s has moved, but the instances stay in their old directory; to follow the link, start "
                    "`synod run` with --chdir and a path through it",
                    link,
                )
            if await self._replace_all():
                self._check_drain()
                log.info("the new instances are serving; waiting for the old ones to finish their requests")
                self._unannounced += 1
                announcing = self._spawn(self._announce_restart([each for each in self._running if each.is_stopping]))
            else:
                self._unannounced = 0
                _say("the restart failed")

    async def _replace_all(self) -> bool:
        """Replace the instances one by one, and return whether that was done. An old one leaves when the new one is ready."""
        for old in tuple(self._running):
            await old.settled.wait()
            await self._wait_for_internal_port()
            if old.is_stopping or old.left.is_set():  # it leaves, or `_fill` replaces it
                continue
            if not await asyncio.shield(self._spawn(self._start())):
                log.error("a new instance did not start, so the remaining old instances keep running")
                return False
            self._end(old)
            self._fill()  # another instance may have ended by now
            await old.left.wait()
        return True

    async def _wait_for_internal_port(self) -> None:
        """Wait while draining instances occupy the last internal ports."""
        limit = self._options.processes_max
        while limit is not None and len(self._running) >= limit:
            exits = [self._spawn(each.ended.wait()) for each in self._running if each.left.is_set()]
            if not exits:
                return
            log.info("all internal ports are in use; waiting for an old instance to exit")
            await asyncio.wait(exits, return_when=asyncio.FIRST_COMPLETED)

    async def _announce_restart(self, old: list[InstanceProcess]) -> None:
        """Report the restart once no old code runs any more: a deploy script may then delete the old release."""
        for process in old:
            await process.ended.wait()
        if not self.is_stopping:
            log.info("the restart is complete")
            for _ in range(self._unannounced):
                _say("all instances were restarted")
            self._unannounced = 0

    # -- end ------------------------------------------------------------------------------------------

    def _end(
        self, process: InstanceProcess, timeout_s: float | None = None, number: signal.Signals = signal.SIGTERM
    ) -> None:
        """Ask an instance to leave, and kill it if it has not ended in time."""
        if timeout_s is None:
            timeout_s = KILL_AFTER_S
            if process.is_ready:  # it drains twice: requests at the public port, then those of other instances
                drain_s = process.drain_s if self._options.drain_s is None else self._options.drain_s
                timeout_s += self._options.linger_s + 2 * drain_s
        process.is_stopping = True
        process.signal(number)
        asyncio.get_running_loop().call_later(timeout_s, _kill_late, process, timeout_s)

    def _leave(self) -> None:
        """Ask all instances to leave, and give the port up."""
        self.is_stopping = True
        self.public.close()
        for process in self._running:
            process.tell_leaving()
            if not process.is_stopping:
                self._end(process)

    async def stop_all(self) -> None:
        """End all instances in order, and replace none of them."""
        self._is_filling = False
        while self._running:
            for process in self._running:
                if not process.is_stopping:
                    self._end(process)
            await self._running[0].ended.wait()


def _kill_late(process: InstanceProcess, timeout_s: float) -> None:
    if process.is_alive:
        log.error("instance %d did not exit within %g s of being told to stop; killing it", process.pid, timeout_s)
        process.signal(signal.SIGKILL)


def _listen(host: str, port: int) -> socket.socket:
    """Open the public port.

    Raises:
        UserError: it cannot be opened.
    """
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listening = socket.create_server((host, port), family=family, backlog=2048)
    except OSError as error:
        raise UserError(f"cannot listen on {host} port {port}: {error}. Nothing was started.") from error
    listening.setblocking(False)
    return listening


def _say(text: str) -> None:
    """Print a status line for which scripts may wait. The instances keep running if nothing reads it any more."""
    with contextlib.suppress(OSError):
        print(text, flush=True)


def _cause(code: int) -> str:
    return signal.Signals(-code).name if code < 0 else f"exit code {code}"
