"""The attributes of a wrapped application, so that `app = synod.Service("shop", app)` hides nothing."""

from typing import Any

from synod.framework.http.asgi import App, layer_with


def may_forward(wrapper: type, name: str) -> bool:
    """Return whether an attribute may be the application's, because it is not the wrapper's own."""
    # With `app`, other code would take the wrapper for middleware and look past it.
    return not (name.startswith("_") or name in ("app", "name") or hasattr(wrapper, name))


class AppAttributes:
    """Reads and changes each attribute in the layer of an application that has it, which may be behind middleware."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._former_owners: dict[str, object] = {}

    def has(self, name: str) -> bool:
        """Return whether a layer has the attribute, or had it until it was deleted here."""
        return self._owner_of(name) is not None

    def get(self, name: str) -> Any:  # noqa: ANN401 -- any attribute of the application
        return getattr(self._owner_of(name), name)

    def set(self, name: str, value: object) -> None:
        setattr(self._owner_of(name), name, value)

    def delete(self, name: str) -> None:
        owner = self._owner_of(name)
        delattr(owner, name)
        self._former_owners[name] = owner  # `mock.patch.object` deletes an attribute before it restores the value

    def _owner_of(self, name: str) -> object:
        return self._former_owners.get(name) or layer_with(self._app, name)
