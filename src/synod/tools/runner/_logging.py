"""The log of `synod run` and its instances: time, level, process id, logger and message, on standard error.

The root logger is left to the application, so that its `logging.basicConfig` takes effect. Records for which the application has
no handler reach `logging.lastResort`, which this module replaces. All of this is set up before the application is
imported, so its own configuration takes precedence, and a root logger that it configures receives synod's records.

If `disable_existing_loggers` disables `uvicorn.error` and `uvicorn.access` during startup, as Alembic's `env.py` does,
they are enabled again.

The process id is also part of an instance's name, such as `web1-4101-8869d804`. Standard output has only the status
lines that scripts wait for.
"""

from __future__ import annotations

import logging
from typing import Final

from synod.system.journal import add_priorities

FORMAT: Final = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"

log: Final = logging.getLogger("synod.run")
"""For the messages of the supervisor."""


def configure_supervisor(level: str | None) -> None:
    """Set up the log of the `synod run` process."""
    logging.lastResort = _handler()
    log.setLevel((level or "info").upper())


def log_private_cell() -> None:
    """Keep printing the replica's warnings. Its dashboard has a handler, so they no longer reach `logging.lastResort`."""
    logging.getLogger("synod.server").addHandler(_handler())


def configure_instance(level: str | None, *, access_log: bool) -> None:
    """Set up the log of an instance. Call this before the application is imported, so that its own settings win."""
    threshold = (level or "warning").upper()
    logging.lastResort = _handler()
    logging.lastResort.setLevel(threshold)
    if level is not None:
        logging.getLogger("synod").setLevel(threshold)
    server, access = logging.getLogger("uvicorn"), logging.getLogger("uvicorn.access")
    server.handlers, server.propagate = [_handler()], False
    server.setLevel(threshold)
    access.handlers, access.propagate = [_handler()] if access_log else [], False
    access.setLevel(logging.INFO if access_log else logging.WARNING)


def enable_loggers_again() -> None:
    """Undo `disable_existing_loggers` for the loggers of synod and uvicorn.

    That is the default of `dictConfig` and `fileConfig`, and alembic's standard `env.py` uses it. It would drop every traceback
    of a failed request. Loggers that the application has disabled one by one stay disabled.

    The application's own handlers receive synod's records too. Under the journal, they keep their format and gain priorities.
    """
    for name in ("", "synod", "uvicorn", "uvicorn.error"):
        add_priorities(*logging.getLogger(name).handlers)
    if log.disabled:  # an instance never uses this logger, so only a blanket setting disables it
        for name, logger in list(logging.root.manager.loggerDict.items()):
            if name.partition(".")[0] in ("synod", "uvicorn") and isinstance(logger, logging.Logger):
                logger.disabled = False


def _handler() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(FORMAT))
    add_priorities(handler)
    return handler
