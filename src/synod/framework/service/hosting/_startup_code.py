"""Finds out whether an application has startup code, without running its lifespan.

An instance that has skipped its startup code starts no tasks, because they may need what that code sets up. No framework
has a public way to ask: every router has a lifespan, and FastAPI merges those of included routers. So this module reads
the private structures of the frameworks.

    a lifespan is defined by                           it has startup code
    -------------------------------------------------  ----------------------------------------------------
    the application, or another library                yes
    Starlette or FastAPI, as the default               if the router has `on_startup` handlers
    FastAPI, to merge others (a list, or a closure)    if one of those has any
    FastAPI, to solve `Depends(scope="lifespan")`      if a route has such a dependency
    Starlette or FastAPI, in any other way             unknown: `has_lifespan` raises, and its caller warns
"""

# ruff: noqa: ANN401 -- objects of the frameworks

import inspect
from typing import Any, Final

from synod.framework.http.asgi import App, layer_with
from synod.runtime.libraries import require, unsupported

_FRAMEWORKS: Final = ("fastapi", "starlette")


def has_lifespan(app: App) -> bool:
    """Return whether an application of Starlette, FastAPI or Litestar has startup code. Other frameworks do not tell.

    Raises:
        UserError: this version of the framework keeps its lifespans in an unknown way.
    """
    if getattr(layer_with(app, "on_startup"), "on_startup", None):
        return True
    if (litestar := layer_with(app, "asgi_router")) is not None:
        require("litestar", litestar, "_lifespan_managers")
        if litestar._lifespan_managers:  # noqa: SLF001 -- its `lifespan` argument has no public attribute
            return True
    router = getattr(layer_with(app, "router"), "router", None)
    if getattr(router, "on_startup", None):
        return True
    if (library := _library_of(router)) in _FRAMEWORKS:
        require(library, router, "lifespan_context")
    lifespan = getattr(router, "lifespan_context", None)
    return lifespan is not None and _has_startup_code(lifespan)


def _library_of(part: object) -> str:
    return str(getattr(part, "__module__", "")).partition(".")[0]


def _has_startup_code(lifespan: Any) -> bool:
    library = _library_of(lifespan)
    if library not in _FRAMEWORKS:
        return True

    name = getattr(lifespan, "__name__", type(lifespan).__name__)
    if name == "_DefaultLifespan":
        return False
    if name == "_lifespan" and inspect.ismethod(lifespan):
        return _merges_startup_code(lifespan.__self__)
    if name == "_lifespan_dependencies" and inspect.ismethod(lifespan):
        return _has_lifespan_dependency(lifespan.__self__)
    if inspect.isfunction(lifespan) and (merged := _enclosed_functions(lifespan)):  # FastAPI before version 0.170
        return any(map(_has_startup_code, merged))
    raise unsupported(library, "a known structure of its lifespans")


def _merges_startup_code(router: Any) -> bool:
    require("fastapi", router, "_lifespan_contexts")
    merged = router._lifespan_contexts  # noqa: SLF001 -- see the module
    return bool(getattr(router, "on_startup", None)) or any(map(_has_startup_code, merged))


def _enclosed_functions(lifespan: Any) -> list[Any]:
    enclosed = inspect.getclosurevars(inspect.unwrap(lifespan)).nonlocals.values()
    return list(enclosed) if all(map(callable, enclosed)) else []


def _has_lifespan_dependency(router: Any) -> bool:
    require("fastapi", router, "_iter_dependency_roots")
    return any(map(_needs_lifespan, router._iter_dependency_roots()))  # noqa: SLF001 -- see the module


def _needs_lifespan(dependant: Any) -> bool:
    """Return whether a handler or dependency uses `Depends(scope="lifespan")`, directly or not."""
    require("fastapi", dependant, "scope", "dependencies")
    return dependant.scope == "lifespan" or any(map(_needs_lifespan, dependant.dependencies))
