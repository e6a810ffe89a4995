"""The pytest plugin: the public import path of `synod.integrations.testing`.

pytest loads this module in every project that has synod installed, so the classes are imported only when they are used.
"""

from typing import TYPE_CHECKING

from synod.integrations import testing as _plugin
from synod.integrations.testing import (
    _synod_module_isolation,  # noqa: F401 -- pytest finds fixtures among the names of a plugin
    _synod_test_isolation,  # noqa: F401 -- likewise
    synod_cell,
    synod_cell_module,
    synod_cell_session,
)

if TYPE_CHECKING:
    from synod.integrations.testing import CellClock, CellFixture

__all__ = ["CellClock", "CellFixture", "synod_cell", "synod_cell_module", "synod_cell_session"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'synod.testing' has no attribute {name!r}")
    return getattr(_plugin, name)
