"""What a service does for writes that hold a key: `synod.state()`, keyed functions, `atomic=True`, pipelining and views.

Each folder imports only folders that are listed below it.

    `saving`         the `Saver` for keys
    `transactions`   the `Attempt` for keys, and the keys that it borrows
    `retries`        the ids and the stored results of calls, and automatic idempotency keys
    `state`          writes that share a commit. `synod.state()` itself is in `framework.state.saves`

`_instance` plugs these into an instance. The other modules at the top are the public API.

Tables have a `Saver` and an `Attempt` of their own. The two sides share parts, such as the rule for restarts, instead
of a base class. A service with both tables and keys uses the classes of this package.
"""

lazy from ._functions import FunctionDecorator, KeyedFunction, new_call
lazy from ._instance import KeyedInstance
lazy from ._unsaved_changes import refuse_outdated_list
lazy from ._view import Page, View

__all__ = ["FunctionDecorator", "KeyedFunction", "KeyedInstance", "Page", "View", "new_call", "refuse_outdated_list"]
