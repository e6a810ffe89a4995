"""Protects a client's background thread from uWSGI, and warns about the settings with which that thread is unsafe.

uWSGI forks in whatever state the interpreter's lock is. If another thread holds or wants that lock, the worker waits forever for
a thread that it lacks. The settings are not refused, because an application that holds locks only during its requests mostly
works with them.
"""

import functools
import logging
import sys
import time
from types import ModuleType
from typing import Final

_log: Final = logging.getLogger("synod.client")

_PAUSE_S: Final = 0.02
"""Enough for the requests that follow a call in the background, such as the watch on a lock."""

_PAUSES_MAX: Final = 100
"""So that an application with many calls at its start is delayed by at most 2 s."""

_NO_THREADS: Final = (
    "uWSGI runs without threads, so synod's clients stand still between requests. Their sessions then expire, which "
    "releases their locks. Pass --enable-threads to uWSGI."
)

_UNSAFE_FORK: Final = (
    "a synod client was started while uWSGI loads the application, before it forks its workers. A worker hangs if it is "
    "forked just when the client's thread is running. Pass --lazy-apps to uWSGI, so that each worker loads the application."
)


_pauses = 0


def warn_of_uwsgi_settings(*, needs_threads: bool) -> None:
    """Log what is unsafe about starting a client now, if this process belongs to uWSGI."""
    if needs_threads and (uwsgi := _uwsgi()) is not None and not uwsgi.has_threads:
        _warn_once(_NO_THREADS)
    if awaits_unsafe_fork():
        _warn_once(_UNSAFE_FORK)


def awaits_unsafe_fork() -> bool:
    """Return whether uWSGI will fork this process without preparing the interpreter."""
    uwsgi = _uwsgi()
    if uwsgi is None or "py-call-uwsgi-fork-hooks" in uwsgi.opt:
        return False
    is_loading = uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0
    will_fork = uwsgi.masterpid() != 0 or uwsgi.numproc > 1
    return bool(is_loading and will_fork)


def pause_before_unsafe_fork() -> None:
    """Let the client's thread become idle after a call, which may be the application's last before the fork."""
    global _pauses
    if _pauses < _PAUSES_MAX and awaits_unsafe_fork():
        _pauses += 1
        time.sleep(_PAUSE_S)


def _uwsgi() -> ModuleType | None:
    module = sys.modules.get("uwsgi")  # uWSGI creates it before it loads the application
    is_real = isinstance(getattr(module, "has_threads", None), int)  # an application's tests may have a stand-in
    return module if is_real else None


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("%s", text)
