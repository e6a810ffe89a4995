"""Act as the init process of a container that has none.

Process 1 adopts every orphan, and an orphan stays a zombie until process 1 waits for it. The supervisor cannot wait for
arbitrary children, because it would take the exit codes of its instances and its replica. It therefore moves to a child.
"""

import os
import signal
import sys
from typing import Final

_SI_KERNEL: Final = 0x80
"""Marks a signal from the terminal, which sends Ctrl-C to the child as well."""


def fork_if_init() -> None:
    """In process 1, return only in a child, and forward signals to that child. Call this before any thread starts."""
    if sys.platform == "linux" and os.getpid() == 1:
        signals = {signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        child = os.fork()
        if child == 0:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous)
            return
        while True:
            received = signal.sigwaitinfo(signals)
            if received.si_signo != signal.SIGCHLD and received.si_code != _SI_KERNEL:
                os.kill(child, received.si_signo)
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == child:
                    code = os.waitstatus_to_exitcode(exited[1])
                    os._exit(code if code >= 0 else 128 - code)
