"""Run a command while this process holds a lock or a claim, and stop the command before another process could acquire it.

The lease is measured on the local clock, from the time at which the last acknowledged ping was sent. The command gets SIGTERM
when a third of the session timeout is left on the lease, and SIGKILL shortly before the lease expires. Stopping the
command does not depend on the network. It does not depend on this process either: a guard process kills the command if
this process exits, or is paused for too long.

The command has its own process group, and an id in its environment that its children inherit. Everything that it starts can
therefore be stopped with it (`_guard.ProcessTree`). It gets the terminal when it tries to read from it. Start with `run_command`,
then read `_GuardedCommand.watch`.

Under `synod lock` and `synod once`, the command behaves as under a shell: it can ask for a password, Ctrl-Z suspends
it, and a script without a `#!` line runs with `/bin/sh`. It inherits the shell's open files, so redirections such as
`7>file` and `<(...)` work.

Signals are forwarded to the command's process group. Background processes outlive a command that exits normally. They
are stopped if this process received a signal that terminates most programs, even if the command gave that signal
another meaning, such as SIGHUP for a reload. A command that runs as another user cannot be stopped, so this process
warns, and holds the lock until the command exits.

Ref: HashiCorp Consul issue 9788 (a child that outlived its lock by 20 s).
"""

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol, Self

from synod.base import MILLISECOND, LockLost
from synod.client import Cell, boot_clock
from synod.processes import dying_with_parent
from synod.tools.common import Report
from synod.tools.guarded import _guard

from ._executable import script_of, why_not_found
from ._signals import NOT_OURS, Signals
from ._terminal import WANTS_TERMINAL, Terminal, stopped_by

TERM_SHARE: Final = 3
"""SIGTERM is sent when a third of the session timeout is left."""

KILL_BEFORE_MS: Final = 300
"""SIGKILL is sent when this much of the lease is left, because a busy machine may deliver it late."""

POLL_S: Final = 0.05

SETTLE_S: Final = 1.0
"""Longest wait until killed processes are gone. Without /proc, killed processes that no parent reaps appear to be running."""

TIDY_S: Final = 5.0
"""Time between TERM and KILL for processes that a command has left behind."""

FOLLOW_S: Final = 1.0
"""Time in which processes in other groups may exit on their own after the command, before they also get SIGTERM."""


class LockOrClaim(Protocol):
    """What protects a command: a lock, or the claim on a job's run."""

    @property
    def fencing_token(self) -> int:
        """The token by which the protected resource rejects an earlier holder."""
        ...

    def check(self) -> None:
        """Raise LockLost if it was lost."""
        ...


class CommandResult(NamedTuple):
    """How a command exited.

    Attributes:
        code: as a shell reports it: 128 plus the number after a signal, and 126 or 127 if it could not be executed.
        is_lost: whether it was stopped because the lock or claim was lost.
        has_run: whether it was started at all.
    """

    code: int
    is_lost: bool = False
    has_run: bool = True


class ExitCode(Exception):
    """A command failed with this exit code. The name of this class is stored in the job's record."""


def outcome_of(ended: CommandResult, signals: Signals) -> tuple[Literal["done", "failed", "interrupted"], str]:
    """Return the outcome of a command's run for the record of its job, and the text of its error."""
    if ended.is_lost or (ended.code and signals.received.done()):
        return "interrupted", ""
    return ("failed", f"{ExitCode.__name__}: {ended.code}") if ended.code else ("done", "")


async def run_command(
    cell: Cell,
    held: LockOrClaim,
    words: Sequence[str],
    signals: Signals,
    *,
    name: str,
    warn: Report,
    environment: Mapping[str, str] | None = None,
    has_terminal: bool = True,
) -> CommandResult:
    """Run a command while `held` is valid, and return once every process that must be stopped has exited.

    If the caller is cancelled, the command is killed first.

    Args:
        cell: the client whose session holds `held`.
        held: the lock or claim.
        words: the command and its arguments.
        signals: the signals that this process receives.
        name: the name of `held` in messages.
        warn: takes messages for the user.
        environment: variables for the command, in addition to those of this process.
        has_terminal: whether the command may use the terminal and standard input of this process.
    """
    die_with_parent = dying_with_parent(signal.SIGKILL)
    with _Guard() as guard:
        until = cell.lease_deadline - KILL_BEFORE_MS * MILLISECOND

        def prepare() -> None:
            """In the child, before it executes the command: tell the guard about it."""
            guard.set_deadline(os.getpid(), until)
            die_with_parent()

        # A `synod lock` around this one must find the command as well, so its id stays.
        runs = ":".join(filter(None, (os.environ.get(_guard.MARKS), guard.run)))
        variables = {**(environment or {}), "SYNOD_FENCING_TOKEN": str(held.fencing_token), _guard.MARKS: runs}

        async def start(*words: str) -> asyncio.subprocess.Process:
            return await asyncio.create_subprocess_exec(
                *words,
                env={**os.environ, **variables},
                stdin=None if has_terminal else subprocess.DEVNULL,
                process_group=0 if has_terminal else None,
                start_new_session=not has_terminal,
                close_fds=False,  # a shell's `7>file` and `<(...)` are for the command; Python's own ones are not inheritable
                preexec_fn=prepare,
            )

        try:
            try:
                process = await start(*words)
            except OSError as failure:
                if failure.errno != errno.ENOEXEC or (script := script_of(words[0])) is None:
                    raise
                process = await start("/bin/sh", script, *words[1:])  # as shells and `execvp` do
        except FileNotFoundError:
            warn(why_not_found(words[0]))
            return CommandResult(127, has_run=False)
        except OSError as failure:
            warn(f"{words[0]} cannot be run: {failure.strerror}")
            return CommandResult(126, has_run=False)
        started = _guard.ProcessTree(process.pid, guard.run)
        running = _GuardedCommand(
            cell, held, name, signals, guard, process, started, has_terminal=has_terminal, warn=warn
        )
        with signals.forwarded_to(started, has_terminal=has_terminal):
            watching = asyncio.create_task(running.watch())
            try:
                await asyncio.shield(watching)
            finally:
                running.kill()
                while not watching.done():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait({watching})
                running.terminal.take_back()
            return watching.result()


class _GuardedCommand:
    """A running command and its descendants, which must be stopped before the lease expires.

    Args:
        cell: the client whose session holds `held`.
        held: the lock or claim.
        name: the name of `held` in messages.
        signals: the signals that this process receives.
        guard: is told the command's deadline.
        process: the command itself, which leads its process group.
        started: the command and its descendants.
        has_terminal: whether the command may use this process's terminal.
        warn: takes messages for the user.
    """

    def __init__(
        self,
        cell: Cell,
        held: LockOrClaim,
        name: str,
        signals: Signals,
        guard: _Guard,
        process: asyncio.subprocess.Process,
        started: _guard.ProcessTree,
        *,
        has_terminal: bool,
        warn: Report,
    ) -> None:
        self.terminal = Terminal(may_lend=has_terminal)
        self._cell = cell
        self._held = held
        self._name = name
        self._warn = warn
        self._signals = signals
        self._guard = guard
        self._process = process
        self._started = started
        self._has_terminal = has_terminal
        self._must_die = False
        self._continue_again = False
        self._is_beyond_reach = False

    async def watch(self) -> CommandResult:
        """Wait until the command exits; stop it if the lock or claim is lost, or its lease is about to expire."""
        waiting = asyncio.create_task(self._process.wait())
        lost = has_told_all = False
        tidied_at = killed_at = 0.0
        now = asyncio.get_running_loop().time
        while not waiting.done() or ((lost or self._is_ending(waiting)) and self._started.are_running()):
            left_ms = self._left_ms()
            self._warn_if_unstoppable(lost=lost)
            if left_ms <= max(KILL_BEFORE_MS * 2, self._cell.session_timeout_ms // TERM_SHARE) and not lost:
                lost = True
                self._warn(self._why_lost())
                self._started.signal(signal.SIGTERM)
            if left_ms <= KILL_BEFORE_MS:
                self._started.signal(signal.SIGKILL)
                killed_at = killed_at or now()
                # Wait for the other processes, and without a limit for what this user may not kill.
                if waiting.done() and now() >= killed_at + SETTLE_S and not self._started.are_beyond_reach():
                    break
            if waiting.done():
                if not lost and tidied_at == 0:  # a shell makes its background jobs ignore Ctrl-C
                    tidied_at = now()
                    self._started.signal_group(signal.SIGTERM)
                elif not (lost or has_told_all) and now() >= tidied_at + FOLLOW_S:
                    has_told_all = True
                    self._started.signal(signal.SIGTERM, with_group=False)
                elif not lost and now() >= tidied_at + TIDY_S:
                    self._started.signal(signal.SIGKILL)
                await asyncio.sleep(POLL_S)
            else:
                if self._has_terminal:
                    self._update_terminal()
                await asyncio.wait({waiting}, timeout=POLL_S)
        code = waiting.result()
        if code == -signal.SIGKILL and not lost and self._left_ms() <= KILL_BEFORE_MS:
            lost = True  # the guard has killed it while this process was stopped
            self._warn(self._why_lost())
        if code == -signal.SIGINT and self.terminal.is_lent:
            # Ctrl-C has reached only the command, and is meant for the script or pipeline around this process as well.
            self.terminal.take_back()
            os.killpg(os.getpgrp(), signal.SIGINT)
        return CommandResult(128 - code if code < 0 else code, is_lost=lost)

    def _is_ending(self, waiting: asyncio.Task[int]) -> bool:
        """Whether the command got a signal to end, also by Ctrl-C; its children must end then as well."""
        return self._signals.received.done() or (self.terminal.is_lent and waiting.result() == -signal.SIGINT)

    def kill(self) -> None:
        """Let `watch` kill the command, unless it has ended."""
        self._must_die = True

    def _loss(self) -> LockLost | None:
        try:
            self._held.check()
        except LockLost as lost:
            return lost
        return None

    def _left_ms(self) -> int:
        """Return the milliseconds until another client could acquire the lock, and update the guard's deadline."""
        deadline = self._cell.lease_deadline
        if self._must_die or self._loss() is not None:
            deadline = 0
        self._guard.set_deadline(self._started.group, deadline - KILL_BEFORE_MS * MILLISECOND)
        return (deadline - boot_clock()) // MILLISECOND

    def _warn_if_unstoppable(self, *, lost: bool) -> None:
        """Warn once if the command runs as another user, as under `sudo`: it cannot be stopped when the lock is lost."""
        if self._is_beyond_reach or not self._started.are_beyond_reach():
            return
        self._is_beyond_reach = True
        if lost:
            self._warn(
                f"a process of the command is still running without the lock: {NOT_OURS}. Stop process group "
                f"{self._started.group} yourself."
            )
        else:
            self._warn(
                f"the command cannot be stopped if the lock is lost: {NOT_OURS}. To fix that, put sudo before synod."
            )

    def _why_lost(self) -> str:
        becomes = "is being stopped"
        if self._started.are_beyond_reach():
            becomes = (
                f"keeps running without the lock, because {NOT_OURS} (stop process group {self._started.group} "
                "yourself)"
            )
        lost = self._loss()
        if self._must_die and lost is None:
            return f"the command {becomes}: it did not exit in time"
        return (
            f"the lease on {self._name} could not be renewed, so the command {becomes}"
            if lost is None
            else f"the command {becomes}: {lost}"
        )

    def _update_terminal(self) -> None:
        """Lend the terminal to a command that reads from it; stop with a command that Ctrl-Z has stopped."""
        if self._continue_again:  # a program that cleans up before it stops may have missed the first SIGCONT
            self._continue_again = False
            self._started.signal_group(signal.SIGCONT)
        number = stopped_by(self._process.pid)
        if number in WANTS_TERMINAL and self.terminal.lend(self._started.group):
            self._continue_again = True
            self._started.signal_group(signal.SIGCONT)
        elif number is not None and (number == signal.SIGTSTP or number in WANTS_TERMINAL):
            was_lent = self.terminal.is_lent
            self.terminal.take_back()
            # While the terminal was lent, the key has reached only the command; it is meant for the pipeline as well.
            self._signals.stop_this_process(number, with_its_group=was_lent)
            # This process was continued (SIGCONT). If that took too long, the command is dead or about to be killed.
            if self._left_ms() > KILL_BEFORE_MS:
                if was_lent:
                    self.terminal.lend(self._started.group)
                self._started.signal_group(signal.SIGCONT)


class _Guard:
    """The process that kills the command when this process cannot; see `_guard`.

    Attributes:
        run: the id of this run of `synod lock`, which all processes of the command have in their environment.
    """

    def __init__(self) -> None:
        self.run = os.urandom(16).hex()
        self._last_sent = (0, 0)
        self._pipe = -1

    def __enter__(self) -> Self:
        """Start the guard."""
        read, self._pipe = os.pipe()
        try:
            os.set_blocking(self._pipe, False)
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", _guard.__file__, str(read), self.run],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                pass_fds=(read,),
                start_new_session=True,  # no key and no signal to this process's group reaches it
            )
        except BaseException:
            os.close(self._pipe)
            raise
        finally:
            os.close(read)
        return self

    def set_deadline(self, group: int, until: int) -> None:
        """Set the deadline of a process group, a time of `boot_clock`."""
        if (group, until) != self._last_sent:
            self._last_sent = (group, until)
            with contextlib.suppress(BlockingIOError, BrokenPipeError):  # the guard is stopped, or was killed
                os.write(self._pipe, f"{group} {until}\n".encode())

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Stop the guard. Processes that the command has left behind may keep running, as under a shell."""
        if kind is None:
            self._process.kill()
        os.close(self._pipe)
        self._process.wait()
