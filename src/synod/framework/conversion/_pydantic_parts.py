"""Warns if the installed pydantic lacks one of the undocumented parts that this package reads."""

import functools
import sys
from typing import Final

from synod.runtime.libraries import warn_unsupported

_EFFECTS: Final = {
    "__pydantic_validator__": "Models of pydantic cannot be stored, so use dataclasses.",
    "__pydantic_serializer__": "A field's serializer is not applied to the stored value.",
    "__pydantic_decorators__": "A field's serializer is not applied to the stored value.",
    "__pydantic_root_model__": "A RootModel is stored and read like an ordinary model.",
    "__pydantic_extra__": "The extra fields of a model are not stored.",
    "__pydantic_private__": "A change to a model's private attribute is not noticed.",
}
"""What happens without each attribute of a model class."""


@functools.lru_cache(maxsize=1024)
def check_pydantic_class(kind: type) -> None:
    """Warn if `kind` is a model of pydantic 2 or later, and lacks one of those attributes."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    if base is None or not hasattr(base, "model_validate") or kind is base or not issubclass(kind, base):
        return
    for name, effect in _EFFECTS.items():
        if not hasattr(kind, name):
            warn_unsupported("pydantic", f"BaseModel.{name}", effect=effect)
