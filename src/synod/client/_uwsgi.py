"""Warns about the settings of uWSGI with which a client's background thread is unsafe.

Neither setting is refused, because an application that holds locks only during its requests mostly works with them.
"""

from __future__ import annotations

import functools
import logging
import sys
from typing import Final

_log: Final = logging.getLogger("synod.client._uwsgi")

_NO_THREADS: Final = (
    "uWSGI runs without threads, so synod's clients stand still between requests. Their sessions then expire, which "
    "releases their locks. Pass --enable-threads to uWSGI."
)

_UNSAFE_FORK: Final = (
    "a synod client was started while uWSGI loads the application, before it forks its workers. A worker hangs if it is "
    "forked just when the client's thread is running. Pass --lazy-apps to uWSGI, so that each worker loads the application."
)


def warn_of_uwsgi_settings() -> None:
    """Log what is unsafe about starting a thread now, if this process belongs to uWSGI."""
    uwsgi = sys.modules.get("uwsgi")  # uWSGI creates this module before it loads the application
    if uwsgi is None or not isinstance(getattr(uwsgi, "has_threads", None), int):  # an application may have a stand-in
        return
    if not uwsgi.has_threads:
        _warn_once(_NO_THREADS)
    is_loading = uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0
    will_fork = uwsgi.masterpid() != 0 or uwsgi.numproc > 1
    # Without that option, uWSGI forks in whatever state the interpreter's lock is. The child may wait for a missing thread.
    if is_loading and will_fork and "py-call-uwsgi-fork-hooks" not in uwsgi.opt:
        _warn_once(_UNSAFE_FORK)


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("%s", text)
