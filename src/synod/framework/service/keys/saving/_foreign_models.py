"""Keeps `synod.set_state` from replacing a resource with one of its parts.

`PUT /teams/1/projects/2` has the key `/teams/1`, so a project that it stores would overwrite its team. Many correct routes
below a key also replace its state. So an object is refused only if the route has not named its key, if the request has not
read the state as that class, and if there is this evidence:

    the key has a view or a table    the class is unrelated to their models, and the route has an ID of its own, or the
                                     object overwrites a stored field
    the key has neither              the route has an ID of its own, and the object overwrites a field, and adds or lacks one
"""

from collections.abc import Sequence

from synod.base import UserError
from synod.framework.service.kinds import Write
from synod.framework.service.routes import PARAMETER, KeyTable, stored_shape
from synod.framework.state.models import EMPTY, WorkingCopy
from synod.framework.state.queries import ViewSpec


class ForeignModels:
    """Checks the objects that the routes of one service pass to `set_state`."""

    def __init__(self, table: KeyTable, specs: Sequence[ViewSpec]) -> None:
        self._table, self._specs = table, specs

    def check(self, write: Write, copy: WorkingCopy, value: object) -> None:
        """Raise `UserError` if an object belongs to another resource than the key of a request."""
        model = type(value)
        if write.path.rstrip("/").endswith(copy.key) or copy.has_model(model):
            return
        rule = self._table.rule_of(write.method, write.path, write.scope.get("root_path", ""))
        if rule is None or rule.is_named or not (parameters := PARAMETER.findall(rule.key)):
            return
        parts = PARAMETER.sub(r"{\1}", rule.route.path).rstrip("/").partition(f"{{{parameters[-1][0]}}}")
        below = parts[2].partition("/")[2]
        declared = [spec.model for spec in self._specs if spec.shape == stored_shape(rule.key)]
        has_id = "{" in below
        if not (below if declared else has_id):
            return
        if any(issubclass(model, other) or issubclass(other, model) for other in declared):
            return
        trial = WorkingCopy(copy.key, copy.encoded(), can_save=False)
        before = dict(trial.data)
        trial.replace(value)
        overwrites = any(trial.data.get(name) != stored for name, stored in before.items())
        alone = WorkingCopy(copy.key, EMPTY, can_save=False)
        alone.replace(value)
        has_other_fields = alone.data.keys() != before.keys()
        if (has_id or overwrites) if declared else (overwrites and has_other_fields):
            raise UserError(
                f"set_state changed nothing: {rule.route} has the key {rule.key}, so its {model.__name__} would replace "
                "the data of that key. If it is a resource of its own, give the route its own key with "
                f"@synod.writes(key=...). If it is the data of that key, confirm that with @synod.writes(key={rule.key!r})."
            )
