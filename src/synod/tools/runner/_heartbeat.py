"""The heartbeat by which `synod run` distinguishes a hung instance from a working one, and from one paused in a debugger.

A thread in the instance writes one byte to a pipe every `BEAT_S`:

    the instance                                             byte        `synod run`
    -------------------------------------------------------  ----------  -------------------------------------
    has a thread at the prompt of pdb, ipdb or pudb          PAUSED      waits; kills it when it must stop
    has the debugger of an IDE, which pauses all threads     ATTACHED    waits
    runs its event loop, or is starting or shutting down     ALIVE       -
    has not run its event loop since the last beat           BLOCKED     counts a missed heartbeat
    is stopped, or C code holds the interpreter lock         none        counts a missed heartbeat

Heartbeats have a dedicated pipe. They fill it while `synod run` is suspended, and must not displace the instance's events.

A pause does not count toward the `--start` timeout. Ctrl-C, or saving a watched file, kills an instance at the pdb
prompt.
"""

import asyncio
import contextlib
import os
import sys
import threading
import time
import traceback
from typing import Final

from synod.processes import (
    close_channel,
    dump_stacks_on_sigquit,
    inherited_channel,
    read_channel,
    write_channel,
)
from synod.runtime import platform

PIPE: Final = "SYNOD_HEARTBEAT_PIPE"
"""The environment variable with the file descriptor to which the instance writes."""

DEVELOPMENT: Final = "SYNOD_SUPERVISOR_DEVELOPMENT"
"""Set if the instance uses the supervisor's development cell. It then ends as soon as the supervisor is gone: there is no cell
to hand its keys to, and the next `synod run` needs the port."""

BEAT_S: Final = 0.25

ORPHAN_HANG_S: Final = 60.0
"""Time after which a hung instance kills itself if `synod run` is gone. It would otherwise keep the public port forever."""

DUMP_STACKS: Final = platform.SIGQUIT
"""Makes an instance print the stack of every thread."""

ALIVE: Final = b"."
ATTACHED: Final = b"a"
BLOCKED: Final = b"b"
PAUSED: Final = b"p"


class HeartbeatSender:
    """Sends heartbeats from a thread of the instance."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop that must keep running, while there is one."""
        self._has_run = threading.Event()
        self._has_run.set()

    def start(self) -> None:
        """Start beating, if the supervisor has passed a pipe."""
        dump_stacks_on_sigquit()
        pipe = os.environ.pop(PIPE, "")
        if pipe.isdecimal():
            arguments = inherited_channel(int(pipe)), bool(os.environ.pop(DEVELOPMENT, ""))
            threading.Thread(target=self._beat, args=arguments, name="synod-heartbeat", daemon=True).start()

    def _beat(self, pipe: int, is_development: bool) -> None:
        silent_s, is_orphan = 0.0, False
        while True:
            state = self._state()
            silent_s = silent_s + BEAT_S if state == BLOCKED else 0.0
            try:
                write_channel(pipe, state)
            except BlockingIOError:
                pass  # `synod run` is suspended
            except OSError:
                is_orphan = True
            ignores_sigterm = state == PAUSED or silent_s > ORPHAN_HANG_S
            if is_orphan and (is_development or ignores_sigterm):
                os.kill(os.getpid(), platform.SIGKILL)
            time.sleep(BEAT_S)

    def _state(self) -> bytes:
        if _is_at_debugger_prompt():
            return PAUSED
        if "pydevd" in sys.modules:  # the engine of debugpy and PyCharm
            return ATTACHED
        loop = self.loop
        if loop is None:
            return ALIVE
        if not self._has_run.is_set():
            return BLOCKED
        self._has_run.clear()
        with contextlib.suppress(RuntimeError):  # the loop has just been closed
            loop.call_soon_threadsafe(self._has_run.set)
        return ALIVE


def _is_at_debugger_prompt() -> bool:
    if "bdb" not in sys.modules:
        return False
    stacks = sys._current_frames().values()  # noqa: SLF001 -- documented, despite its name
    return any(
        frame.f_globals.get("__name__") in ("bdb", "pdb") for top in stacks for frame, _ in traceback.walk_stack(top)
    )


class HeartbeatReceiver:
    """Reads an instance's heartbeats in the supervisor.

    Time without a heartbeat is counted in calls of `take`, not read from a clock. Time for which the supervisor or the whole machine
    was suspended therefore does not count against the instance.

    Args:
        pipe: the reading end from `open_channel`.
    """

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._state: bytes | None = None
        self.silent_s = 0.0
        """For how long the event loop has been blocked. Stays 0 until the first beat."""

    @property
    def has_beaten(self) -> bool:
        """Whether any beat has arrived."""
        return self._state is not None

    @property
    def is_paused(self) -> bool:
        """Whether a debugger waits for commands."""
        return self._state == PAUSED

    @property
    def is_debugged(self) -> bool:
        """Whether a debugger may be the reason for any delay."""
        return self._state in (PAUSED, ATTACHED)

    def take(self) -> None:
        """Read the beats since the last call. Call this every `BEAT_S`."""
        beats = b""
        with contextlib.suppress(BlockingIOError):
            beats = read_channel(self._pipe, 1 << 16)
        if running := beats.replace(BLOCKED, b""):
            self._state, self.silent_s = running[-1:], 0.0
        elif beats:
            self._state = BLOCKED
        if not running and self.has_beaten and not self.is_debugged:
            self.silent_s += BEAT_S

    def close(self) -> None:
        """Close the pipe."""
        close_channel(self._pipe)
