"""Every patch of a web framework, in one module for each framework. ASGI and WSGI have no hooks for these jobs.

    need        what its patches do
    ----------  -------------------------------------------------------------------------------------------------
    keys        refuse a view that middleware has reached without its key, and clean up after an exit or a restart
    state       note that a view has raised, so that nothing is saved (`_watch`); some patches for keys do that too.
                They also end dependencies before the save (`_fastapi`)
    deferring   hold background tasks back until the write is saved, and skip those of a write that is not (`_background`)
    atomic      clean up after a restart, where that needs a patch of its own
    orm         hold the writes of Django's ORM back until the outcome of their attempt is known (`_django_orm`)
    errors      respond with 400 to an uncaught `BadQuery`, 409 to `Taken`, and 503 to `Unavailable` in a read
    causes      note the type of an exception that the framework turns into a response; Flask's row for keys does that
    views       give such a 400 or 409 the headers of middleware, such as CORS, which costs every request a call
    tables      note a request that has bypassed the service (`_bypass`); Django's patches for keys do that
    tests       take the requests of Django's and Flask's test clients through the service

Start with the table `PATCHES` at the end of a framework's module. A method has one row, whose wrapper does all its jobs.
"""

from typing import Final

from synod.framework.service.adapters import _django, _django_orm, _fastapi, _flask, _litestar, _starlette
from synod.runtime.imports import when_imported

lazy from ._bypass import APP_IN_SCOPE, BYPASSING, table_services
lazy from ._patch import NEEDED, Need

__all__ = ["APP_IN_SCOPE", "BYPASSING", "PATCHES", "adapt", "table_services"]

PATCHES: Final = (
    *_django.PATCHES,
    *_django_orm.PATCHES,
    *_fastapi.PATCHES,
    *_flask.PATCHES,
    *_litestar.PATCHES,
    *_starlette.PATCHES,
)


def adapt(*needs: Need) -> None:
    """Patch the frameworks that the application has imported or will import, once for the whole process."""
    NEEDED.update(needs)
    for patch in PATCHES:
        if patch.need in needs:
            when_imported(patch.after or patch.library, patch.apply_if_fit)
