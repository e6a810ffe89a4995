"""Decides whether new models may start. An instance asks with a sample of the records, and `synod state --check` with all.

    a release is refused if a new model                               unless
    ----------------------------------------------------------------  -------------------------------------------------
    cannot load a record                                              the previous model could not load it either
    shows a default in place of a stored value (`_wrong_values`)
    shows another ID than a record's key has                          the previous model showed changed values too
    has a generated default that no record stores
    shows another value than is stored in a unique or indexed field   `Table.migrate` has just run with that model
    drops a field that a running release depends on

That running release would not find the field in new records, and would overwrite what has replaced the field. A view only reads, and
may cover a part of the states. So only the first two rows apply to a view, and only if it replaces an earlier view.

A digest covers no index. So the row about indexes also applies to an unchanged model, for the fields that it newly indexes or makes unique.

A migration is recorded, because the records cannot prove it: old instances store unconverted values until the deploy ends.
"""

import functools
import re
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from synod.base import UserError, printable, shortened
from synod.formats.services import Instance
from synod.formats.state import ModelSchema, RecordMisfit, Schemas
from synod.framework.conversion import has_parameters, misfits
from synod.framework.state.location import Checker, checker_of
from synod.framework.tables import changed_fields

from ._dropped_fields import DroppedField, dropped_fields
from ._models import Model
from ._releases import History
from ._wrong_values import GeneratedFields, changed_id, renames

_ALIAS: Final = "If you renamed the field and kept its type, keep its old name with Field(validation_alias=AliasChoices(OLD, NEW)). "
_STEPS: Final = (
    'For another change, follow the steps of "Change a model" in the manual. Or stop all instances, and convert the '
    "records with Table.migrate in a script or in a job with `once`."
)
_CURE_OF_MISFIT: Final = f"Give a new field a default. {_ALIAS}{_STEPS}"
_CURE_OF_VIEW: Final = (
    f"Give a new field a default, or keep the old type. {_ALIAS}Otherwise, first deploy a release with the previous view "
    "whose writes store the new values, and write to each key."
)
_CURE_OF_RENAME: Final = f"{_ALIAS}If the fields are unrelated, drop one and add the other in separate releases."
_CURE_OF_DROP: Final = (
    f"{_ALIAS}To remove a field, first deploy a release that gives it the default None and no longer reads it. To replace "
    'a field, follow the steps of "Change a model" in the manual.'
)
_CURE_OF_ID: Final = "Table.migrate cannot change an ID, so use the previous model to add a copy with the new ID, and to delete the record."
_CURE_OF_UNSTORED: Final = (
    "Store the values first: with the new model, run Table.migrate without a function, as in "
    "`members.blocking.migrate()`, in a script or in a job with `once`."
)


class Search(Protocol):
    """Tries stored records."""

    async def __call__(self, probes: Sequence[Model], *, is_brief: bool) -> list[ModelSchema]:
        """Return each model with a record that its check rejects, if there is one. A brief search may take a smaller sample."""


class Verdict(NamedTuple):
    """The result of `judge`.

    Attributes:
        checked: the new models, each with an example of a record that deserves a warning.
        refusal: the reason and the cure, or "" if the release may start.
        refused: the models that an operator could accept in spite of the refusal.
    """

    checked: list[ModelSchema]
    refusal: str = ""
    refused: tuple[ModelSchema, ...] = ()


class _Change(NamedTuple):
    """A new model, and the model that it replaces."""

    model: Model
    before: ModelSchema | None

    def probe(self, check: Checker) -> Model:
        return Model(self.model.published._replace(misfit=None), check)


async def judge(service: str, models: Sequence[Model], history: History, search: Search) -> Verdict:
    """Judge the models of a release. This changes nothing."""
    own = [model.published for model in models]
    new = [model for model in models if model.published.digest not in history.unrefusable]
    changes = [_Change(model, _previous(model.published, own, history.schemas)) for model in new]
    checked = await search([_blaming(*change) for change in changes], is_brief=False)
    refused = [
        model
        for model, change in zip(checked, changes, strict=True)
        if fails(model.misfit) and (model.is_table or change.before is not None)
    ]
    if refused:
        cure = _CURE_OF_MISFIT if refused[0].is_table else _CURE_OF_VIEW
    else:
        refused, cure = await _wrong_values(changes, history.migrated, search)

    def refusal(problem: str, cure: str) -> str:
        return printable(f"{service} cannot start, because {problem} No record was changed. {cure}")

    for change in changes:
        if conflict := _conflict(change, history.others):
            if refused:
                downtime = f"Stopping all instances is not enough, because {describe(refused[0])}"
            else:
                downtime = "Or stop all instances before you start this release."
            return Verdict(checked, f"{refusal(*conflict)} {downtime}")
    if refused:
        return Verdict(checked, refusal(describe(refused[0]), cure), tuple(refused))
    current = {model.digest: model for model in history.schemas.models}
    kept = [_Change(model, current[model.published.digest]) for model in models if model.published.digest in current]
    probes = [_showing_others(change, _new_lookups(*change)) for change in kept]
    for model in await search([*filter(None, probes)], is_brief=True):
        if model.misfit:
            return Verdict(checked, refusal(describe(model), _CURE_OF_UNSTORED))
    return Verdict(checked)


async def _wrong_values(
    changes: Sequence[_Change], migrated: set[str], search: Search
) -> tuple[list[ModelSchema], str]:
    """Return the models that load a record with a wrong value, and the cure for the first."""

    async def rejecting(probes: Sequence[Model | None]) -> list[ModelSchema]:
        return [model for model in await search([*filter(None, probes)], is_brief=True) if model.misfit]

    tables = [change for change in changes if change.model.published.is_table]
    if refused := await rejecting([*map(_renaming, changes)]):
        return refused, f"{_CURE_OF_RENAME} {_STEPS}" if refused[0].is_table else _CURE_OF_RENAME
    if refused := await rejecting([*map(_changing_id, tables)]):
        return refused, _CURE_OF_ID
    if refused := await _generating(tables, search):
        return refused, _CURE_OF_UNSTORED
    unmigrated = [change for change in tables if change.model.published.digest not in migrated]
    return await rejecting([*map(_changing_index, unmigrated)]), _CURE_OF_UNSTORED


def _renaming(change: _Change) -> Model | None:
    """Return the probe for a field that shows its default, while its value is stored under another name."""
    model, before = change
    if not model.published.is_table and (before is None or before.model != model.published.model):
        return None  # another view may read another part of the state
    dropped = None if before is None else dropped_fields(before.schema, model.published.schema)
    if dropped or dropped is None:
        return change.probe(renames(model, dropped))
    return None


def _changing_id(change: _Change) -> Model | None:
    """Return the probe for a validator that changes a stored ID."""
    model, before = change
    assert model.table is not None
    if all(model.table.verbatim_types[field.name] for field in model.table.ids) or (before and before.changed):
        return None
    return change.probe(functools.partial(changed_id, model))


def _changing_index(change: _Change) -> Model | None:
    """Return the probe for a value that queries would miss. If the previous model had such values too, only unique fields and new indexes count."""
    model, before = change
    assert model.table is not None
    groups = model.table.unique if before and before.changed else model.table.spec.indexes
    return _showing_others(change, {name for names in groups for name in names} | _new_lookups(model, before))


def _new_lookups(model: Model, before: ModelSchema | None) -> set[str]:
    """Return the fields that were not unique or indexed with the previous model. 0.12.0 publishes only the unique ones."""
    if model.table is None or before is None:
        return set()
    columns = model.table.spec.columns
    unique = {name for names in model.table.unique for name in names}
    indexed = set() if before.indexed is None else {name for names in model.table.spec.indexes for name in names}
    return {name for name in unique if columns[name].names[0] not in before.unique_fields()} | {
        name for name in indexed if columns[name].names[0] not in (before.indexed or ())
    }


def _showing_others(change: _Change, fields: set[str]) -> Model | None:
    table = change.model.table
    if table is None or not (fields := fields - {*table.spec.ids}):
        return None
    return change.probe(functools.partial(changed_fields, table, fields))


async def _generating(tables: Sequence[_Change], search: Search) -> list[ModelSchema]:
    """Return the tables with a generated default that no migration has stored."""
    samples = [GeneratedFields(change.model) for change in tables]
    probes = [change.probe(sample.add) for change, sample in zip(tables, samples, strict=True)]
    refused = []
    for model, sample in zip(await search(probes, is_brief=True), samples, strict=True):
        if unstored := sample.unstored():
            name, key, state = unstored
            reason = f"{name} is not stored, so its default is generated anew at each read"
            refused.append(model._replace(misfit=RecordMisfit(key, reason, zlib.crc32(state))))
    return refused


def _conflict(change: _Change, others: Sequence[Instance]) -> tuple[str, str] | None:
    """Return the problem and the cure if a table drops a field that a running release needs. Only the newest schema is known."""
    own, before = change.model.published, change.before
    if not own.is_table or before is None:
        return None
    if not any(before.digest in other.digests or not other.digests for other in others):
        return None
    dropped = dropped_fields(before.schema, own.schema)
    if moved := [field for field in dropped if field.moved_to]:
        return (
            f"this release stores {moved[0]} of {own} as {moved[0].moved_to}, where a running release does not find it.",
            "Put the old name first, as in Field(validation_alias=AliasChoices(OLD, NEW)).",
        )
    if needed := [field for field in dropped if not field.is_retired]:
        return (
            f"this release drops {_listed(needed)} from {own}, which a running release still depends on.",
            _CURE_OF_DROP,
        )
    if dropped and any(other.digests and before.digest not in other.digests for other in others):
        return (
            f"this release drops {_listed(dropped)} from {own}, while an unfinished deploy runs several models of it.",
            "Finish that deploy on all machines first.",
        )
    return None


def _previous(model: ModelSchema, own: Sequence[ModelSchema], old: Schemas) -> ModelSchema | None:
    """Return the model that a new one replaces. Several views can share keys, so a view replaces its namesake, or a removed view with a common field."""
    earlier = [other for other in old.models if (other.shape, other.is_table) == (model.shape, model.is_table)]
    kept = {other.model for other in own if (other.shape, other.is_table) == (model.shape, model.is_table)}
    namesakes = [other for other in earlier if other.model == model.model]
    related = [other for other in earlier if model.is_table or other.fields().keys() & model.fields().keys()]
    return next(iter(namesakes or [other for other in related if other.model not in kept]), None)


def _listed(fields: Sequence[DroppedField]) -> str:
    return shortened(", ".join(map(str, fields)), 300)


def describe(model: ModelSchema) -> str:
    """Return a sentence about the example of a model."""
    assert model.misfit is not None
    return printable(
        f"stored records of {model} do not fit {model.model}, such as {model.misfit.key!r:.100}: {model.misfit.reason}."
    )


def fails(misfit: RecordMisfit | None) -> bool:
    """Return whether an example is a record that cannot be loaded."""
    return misfit is not None and not misfit.is_rename


def schema_check(published: ModelSchema) -> Checker:
    """Return the check for another release's model. If its schema cannot be used, every record counts as fitting."""
    try:
        return checker_of(published, trusts_code=True)
    except UserError:
        return lambda _key, _state: None


def _blaming(model: Model, before: ModelSchema | None) -> Model:
    """Return a model that overlooks the records which the previous release could not load either.

    A part that no longer fits the argument of its type would load as plain JSON. If the schema has changed, that counts as a failure.
    """
    if before is None:
        return model
    check_before = schema_check(before)
    is_strict = has_parameters(model.kind) and before.schema != model.published.schema

    def check(key: str, state: bytes) -> str | None:
        reason = model.check(key, state)
        if is_strict and not reason and (found := misfits(model.stored(key, state), model.kind)):
            reason = str(found[0][1])
        if not reason or not (earlier := check_before(key, state)):
            return reason
        return None if before.is_reliable or _share_a_field(reason, earlier) else reason

    return model._replace(check=check)


def _share_a_field(reason: str, earlier: str) -> bool:
    """Return whether the new model confirms a complaint of a schema that may reject valid records (`is_reliable`).

    Only the ends of the paths are compared, because the two name the members of a union differently.
    """
    new, old = ([path.split(".") for path in re.findall(r"(?:^|; )([^\s:]+): ", text)] for text in (reason, earlier))
    return not old or any(
        ours[0] == theirs[0] and (ours[-1] in theirs or theirs[-1] in ours) for ours in new for theirs in old
    )
