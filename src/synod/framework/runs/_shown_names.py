"""What messages call a run and its key. Without the key of a resource, they name the task or the route."""

from typing import Final

from ._creation import is_resource_key

_TASK_PREFIX: Final = "POST /.synod/functions/.sent/"


def shown_run(key: str, *, what: str) -> str:
    """Return a phrase such as "the task mail". `what` is the method and the path of the write, or empty if unknown."""
    if is_resource_key(key):
        return f"the request to {key}"
    if what.startswith(_TASK_PREFIX):
        return f"the task {what.removeprefix(_TASK_PREFIX).partition('/')[0]}"
    return f"the request {what}" if what else "this request or task"


def shown_key(key: str, *, what: str) -> str:
    """Return a key, or a phrase such as "the key of the task mail"."""
    return key if is_resource_key(key) else f"the key of {shown_run(key, what=what)}"


def shown_loss(key: str, *, what: str) -> str:
    """Return the clause which says that a run may no longer write."""
    return f"this request has lost {key}" if is_resource_key(key) else f"{shown_run(key, what=what)} must stop"
