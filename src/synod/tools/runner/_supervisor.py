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

If the first start fails, the supervisor exits, unless the machine runs a replica. The cell needs that replica's vote, so the
supervisor then retries for as long as it takes, and responds with 503 while no instance is ready.

While no instance is ready, the supervisor answers health checks itself; see `_unavailable`.

When all instances shut down, the supervisor closes its own copy of the socket first. The port then refuses connections as soon as
the last instance stops accepting them, while requests are still in flight. Otherwise the kernel would accept connections that no
process serves.

An instance that is started beside a serving one accepts requests only once it has loaded its tables, and fails if that load
stalls.

A rolling restart can begin while an earlier one is still draining. The lines `all instances were restarted` and
`the restart failed` always refer to the latest restart. If draining instances occupy every internal port, the restart
waits for one of them to exit.

Start with `Supervisor.run`.
"""

import asyncio
import signal
import socket
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any, Final

from synod.base import Address, UserError, counted
from synod.client._internal import split_chroot
from synod.formats.services import ApplicationPhase
from synod.framework.service._internal import HAS_REPLICA, PORT_SERVED
from synod.runtime import platform
from synod.tools.common import Report

from ._application_file import ApplicationFile
from ._instance_process import InstanceProcess
from ._logging import log
from ._refusal_report import RefusalReport
from ._release import Releases
from ._reload_socket import serve_reloads
from ._unavailable import UnavailableResponder
from ._watchdog import WARN_S, Watchdog

RESTART_DELAY_S: Final = 0.1
"""Delay before a dead instance is restarted. It doubles up to `RESTART_DELAY_S_MAX` while new instances keep crashing."""

RESTART_DELAY_S_MAX: Final = 5.0

CRASH_LOOP_DELAY_S: Final = 0.4
"""The restart delay at the third crash in a row. Until then, callers wait for the next instance instead of getting 503."""

MAINTENANCE: Final = "this machine is in maintenance mode (--instances 0)"

LOAD_POLL_S: Final = 0.25

REPORT_S: Final = 0.25
"""Interval at which the reports take up what has no event here: loads, blocked event loops, and the number of 503s."""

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
    has_replica: bool = False
    end_sessions: Callable[[], None] | None = None
    """Ends the sessions of all dead processes, on a private cell whose sessions do not time out."""
    reload_pid: int | None = None
    """The process id to suggest for `synod reload`."""
    service: str = ""
    """The name of the service, if it is known before an instance has loaded the application."""
    application_file: ApplicationFile | None = None
    """Tells the replica of a listed machine whether the application serves."""


class Supervisor:
    """Starts, replaces and stops the instances on this machine.

    Args:
        arguments: for the hidden command `synod instance`, without the socket.
        options: the number of instances, and how they shut down.
        public: the listening socket, from `listen`.
        releases: finds the code for each new instance.
        watchdog: kills instances that hang or start too slowly.
        announce: takes the status lines for which scripts may wait.
    """

    def __init__(
        self,
        arguments: list[str],
        options: SupervisorOptions,
        *,
        public: socket.socket,
        releases: Releases,
        watchdog: Watchdog,
        announce: Report,
    ) -> None:
        self.public = public
        self.unavailable = UnavailableResponder(public)
        self.failure = ""
        """Why the latest instance failed, in words that any caller may read."""
        self._failure_warnings: list[str] = []
        """Those of the latest instance to start, if it failed. They may name keys, so only `synod reload` gets them."""
        self._oom_warning = ""
        """About the latest kill for lack of memory since `synod reload` began. A restart can succeed because of such a kill."""
        self.requests: set[asyncio.Future[str | None]] = set()
        """The results for which `synod reload` commands wait."""
        self.is_stopping = False
        self.restart_wanted = asyncio.Event()
        """Set by SIGHUP. Several signals during a restart mean one more restart."""
        self._options = options
        self._refusal = RefusalReport(options.hosts, address=_reported_address(public))
        self._service = options.service
        self._phase = ApplicationPhase.STARTING
        self._is_hang_reported = False
        self._releases = releases
        self._watchdog = watchdog
        self._announce = announce
        self._arguments = ["-m", "synod", "instance", "--fd", str(self.public.fileno()), *arguments]
        self._running: list[InstanceProcess] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._start_results: asyncio.Queue[bool] | None = None  # while a restart waits for missing instances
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

    async def run(self, manage: Callable[[Supervisor], Coroutine[Any, Any, int]], reloads: socket.socket | None) -> int:
        """Run until SIGTERM or SIGINT, then end all instances; return the exit code.

        Args:
            manage: starts and restarts the instances until it is cancelled, or returns an exit code:
                `restart_on_signal`, or `reload_on_changes` for development.
            reloads: the socket to which `synod reload` connects.
        """
        loop = asyncio.get_running_loop()
        managing = asyncio.create_task(manage(self))
        for number in (signal.SIGTERM, signal.SIGINT):
            platform.add_signal_handler(loop, number, lambda: self._signalled(managing))
        platform.add_signal_handler(loop, platform.SIGHUP, self.restart_wanted.set)
        self._spawn(self._keep_reporting())
        if reloads is not None:
            self._spawn(serve_reloads(reloads, self._restart_on_request, self._warnings, self._loads))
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

    # -- reports --------------------------------------------------------------------------------------

    async def _keep_reporting(self) -> None:
        while True:
            self._report_hang()
            self._report()
            await asyncio.sleep(REPORT_S)

    def _report_hang(self) -> None:
        """Tell the cell while all instances are blocked. Their sessions expire, which would look like a deliberate stop."""
        serving = self._serving()
        if not serving or self._options.is_reloading:
            return
        is_hung = all(each.pulse.silent_s >= WARN_S for each in serving)
        if is_hung:
            self._refusal.publish("the event loop of every instance is blocked")
        elif self._is_hang_reported:
            self._refusal.withdraw()
        self._is_hang_reported = is_hung

    def _report(self) -> None:
        self._phase = self._current_phase()
        self._refusal.update(service=self._service, refused=self.unavailable.refused)
        if (file := self._options.application_file) is not None:
            file.write(self._phase, chroot=split_chroot(self._options.hosts)[1], service=self._service)

    def _current_phase(self) -> ApplicationPhase:
        """Like the health check, a machine first serves once all of its ready instances have loaded their tables."""
        if self.is_stopping:
            return ApplicationPhase.STOPPING
        loaded = [each.load is None for each in self._serving()]
        if self._refusal.is_active or not any(loaded):
            return ApplicationPhase.STARTING
        return ApplicationPhase.SERVING if all(loaded) else self._phase

    # -- start ----------------------------------------------------------------------------------------

    async def start_all(self) -> bool:
        """Start the instances, and return whether all became ready. From then on, missing ones are replaced."""
        if self._options.count == 0:
            log.warning("%s, so %s responds with 503", MAINTENANCE, self.url)
            self.unavailable.start(MAINTENANCE)
            return True
        starts, _ = await asyncio.wait([self._spawn(self._start()) for _ in range(self._options.count)])
        if not all(start.result() for start in starts):
            return False
        self._announce_start()
        self._is_filling = True
        self._fill()
        return True

    def _announce_start(self) -> None:
        if not self._is_announced:
            self._is_announced = True
            if self._options.reload_pid is not None:
                log.info("to deploy new code, run `synod reload %d`", self._options.reload_pid)
            them = "it" if self._options.count == 1 else "them"
            restarts = "".join(f", {number.name} restarts {them}" for number in platform.signals("SIGHUP"))
            self._announce(f"{counted(self._options.count, 'instance')} at {self.url}; Ctrl-C stops {them}{restarts}")
            self._check_drain()

    def _serving(self) -> list[InstanceProcess]:
        return [each for each in self._running if each.is_ready and not each.is_stopping and not each.left.is_set()]

    def _warnings(self) -> list[str]:
        of_serving = list(dict.fromkeys(text for each in self._serving() for text in each.warnings))
        warnings = self._failure_warnings or of_serving
        return [*warnings, self._oom_warning] if self._oom_warning else warnings

    def _loads(self) -> list[str]:
        """Describe the progress of each instance that loads its tables."""
        staying = (each for each in self._running if each.is_alive and not each.is_stopping)
        return [f"instance {each.pid} is {each.load}" for each in staying if each.load is not None]

    def _record_failure(self, failure: str, *, is_crash: bool = False, is_out_of_memory: bool = False) -> None:
        """Remember why an instance failed. If none is left, tell the cell, and on a machine with a replica, callers too."""
        self.failure = failure
        if self._serving() or self.is_stopping or self._options.is_reloading:
            return
        self._refusal.publish(failure, lingers_s=HEALTHY_S if is_crash else 0.0, is_out_of_memory=is_out_of_memory)
        if self._options.has_replica:
            log.error("the application is not running: %s; retrying, while the replica keeps running", failure)
            self.unavailable.start(f"the application is not running: {failure}. See the log of `synod run`.")

    def _answer_health_checks(self) -> None:
        """Take over the public port if no instance serves it."""
        if not (self._serving() or self.is_stopping):
            self.unavailable.hold()

    async def _start(self) -> bool:
        """Start one instance, and return whether it became ready. Run this with `_spawn`: it must not be cancelled."""
        if self.is_stopping:
            return False
        self._answer_health_checks()
        release = self._releases.current()
        variables = {**release.variables, PORT_SERVED: "1" if self._serving() else "0"}
        variables[HAS_REPLICA] = "1" if self._options.has_replica else "0"
        process = InstanceProcess([release.python, *self._arguments], self.public, release.directory, variables)
        self._running.append(process)
        try:
            await process.start()
        except OSError as error:  # no memory, too many processes, or a release without its virtualenv
            log.error("cannot start an instance: %s", error)
            self._record_failure(f"an instance could not be started ({error.strerror})")
            process.settled.set()
            process.left.set()
            self._remove(process)
            return False
        self._spawn(self._watch(process))
        self._spawn(self._watchdog.watch(process))
        if process.is_stopping:  # it was asked to leave before it existed
            self._end(process)
        await process.settled.wait()
        if process.service and (process.is_ready or not self._service):
            self._service = process.service
        self._failure_warnings = [] if process.is_ready else process.warnings
        if process.is_ready:
            log.info("instance %d is ready after %.1f s", process.pid, time.monotonic() - process.began)
            self._refusal.withdraw()
            if process in self._serving():
                self.unavailable.hand_over(process.take_connections)
        else:
            if not (process.failure or process.is_stopping):
                log.error("instance %d exited during its start (%s)", process.pid, process.exit_cause)
            failure = process.failure or f"an instance exited during its start ({process.exit_cause})"
            self._record_failure(failure, is_out_of_memory=bool(process.oom_kill))
        self._report()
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
            what = f"exited ({process.exit_cause})" if ending.done() else "was told to stop by another process"
            log.warning("instance %d %s; starting another one", process.pid, what)
            self._answer_health_checks()
            if time.monotonic() - process.began > HEALTHY_S:
                self._pause_s = RESTART_DELAY_S
            elif ending.done() and self._pause_s >= CRASH_LOOP_DELAY_S:
                failure = f"instances keep exiting soon after their start ({process.exit_cause})"
                self._record_failure(failure, is_crash=True, is_out_of_memory=bool(process.oom_kill))
            self._fill()
        await ending
        if process.oom_kill:
            self._oom_warning = f"instance {process.pid} has exited. {process.oom_kill}"
            log.error("%s", self._oom_warning)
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
            is_ready = await self._start()
            if self._start_results is not None:
                self._start_results.put_nowait(is_ready)
            if len(self._serving()) >= self._options.count:
                self._announce_start()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # -- restart --------------------------------------------------------------------------------------

    async def restart_on_signal(self) -> int:
        """Start the instances, and restart them after each SIGHUP. Return only to give up, with the exit code."""
        if not await self.start_all():
            log.error("an instance did not start: see the messages above")
            if not self._options.has_replica:
                return 1
            self._is_filling = True
            self._fill()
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
            requests = set(self.requests)
            if await self._replace_all() and await self._wait_for_missing():
                self._check_drain()
                log.info("the new instances are serving; waiting for the old ones to finish their requests")
                self._unannounced += 1
                old = [each for each in self._running if each.is_stopping]
                announcing = self._spawn(self._announce_restart(old, self._serving(), requests))
            else:
                self._announce_failure(requests, self.failure)

    async def _restart_on_request(self) -> str | None:
        """Restart the instances for `synod reload`. Return why that failed, or None."""
        if self._options.count == 0:
            return MAINTENANCE
        result: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self._oom_warning = ""
        self.requests.add(result)
        result.add_done_callback(self.requests.discard)
        self.restart_wanted.set()
        failure = await result
        # An instance that had no predecessor, as with --reload, accepts requests while it loads.
        while failure is None and any(each.load and not each.load.is_stalled for each in self._serving()):  # noqa: ASYNC110 -- a load can finish, stall or end with its instance
            await asyncio.sleep(LOAD_POLL_S)
        return failure

    async def _wait_for_missing(self) -> bool:
        """Return whether the instances that `_fill` starts become ready: a broken release leaves none to replace."""
        self._start_results = results = asyncio.Queue[bool]()
        try:
            for _ in range(self._options.count - len(self._serving())):
                if not await results.get():
                    return False
            return True
        finally:
            self._start_results = None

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

    async def _announce_restart(
        self, old: list[InstanceProcess], new: list[InstanceProcess], requests: set[asyncio.Future[str | None]]
    ) -> None:
        """Report the restart once no old code runs any more: a deploy script may then delete the old release."""
        for process in old:
            await process.ended.wait()
        if self.is_stopping:
            return
        if exited := [each for each in new if not each.is_alive]:
            self._announce_failure(requests, f"a new instance exited soon after its start ({exited[0].exit_cause})")
            return
        log.info("the restart is complete")
        for _ in range(self._unannounced):
            self._announce("all instances were restarted")
        self._unannounced = 0
        report_result(requests, None)

    def _announce_failure(self, requests: set[asyncio.Future[str | None]], failure: str) -> None:
        self._unannounced = 0
        self._announce("the restart failed")
        report_result(requests, failure)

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
        self.unavailable.stop()
        self.unavailable.refuse_held("this machine is shutting down")
        self.is_stopping = True
        self.public.close()
        self._report()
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


def report_result(requests: set[asyncio.Future[str | None]], failure: str | None) -> None:
    """Respond to the `synod reload` commands that were waiting when a restart began."""
    for request in requests:
        if not request.done():
            request.set_result(failure)


def _reported_address(public: socket.socket) -> str:
    host, port = public.getsockname()[:2]
    return f":{port}" if ip_address(host).is_unspecified else str(Address(host, port))


def _kill_late(process: InstanceProcess, timeout_s: float) -> None:
    if process.is_alive:
        log.error("instance %d did not exit within %g s of being told to stop; killing it", process.pid, timeout_s)
        process.signal(platform.SIGKILL)


def listen(host: str, port: int) -> socket.socket:
    """Open the public port.

    Raises:
        UserError: it cannot be opened.
    """
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listening = platform.shared_listener(socket.create_server((host, port), family=family, backlog=2048))
    except OSError as error:
        raise UserError(f"cannot listen on {host} port {port}: {error}. Nothing was started.") from error
    listening.setblocking(False)
    return listening
