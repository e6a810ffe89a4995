"""Checks changes against the schemas that a service has published, while no instance runs that could use its models."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from synod.base import UserError
from synod.formats.state import ModelSchema
from synod.framework.state import UNCHANGED, BadQuery, StateMismatch, cause_of, unsaved
from synod.framework.state.bulk import KEYS, Progress, Rows
from synod.framework.state.location import Locator, checker_of, pattern_of, read_schemas
from synod.framework.state.models import EMPTY, decode
from synod.framework.state.queries import Claim, published_columns, unique_claims

from ._members import distinct_warnings, review_members

_IMPORT_ADVICE: Final = (
    "Correct that line. Only if the file is a complete export for the model of a new release, run --delete first, which "
    "deletes all records of the service."
)


class KeyChange(NamedTuple):
    """A key with its state before and after. An absent key has the state `EMPTY`.

    Attributes:
        expires_at: in seconds since 1970; None gives the key the lifetime that any write would give it.
    """

    key: str
    old: bytes
    new: bytes
    expires_at: float | None = None


async def check_offline(
    locator: Locator,
    rows: Rows,
    changes: Sequence[KeyChange],
    progress: Progress,
    warn: Callable[[str], None],
    *,
    is_import: bool = False,
    is_restore: bool = False,
) -> None:
    """Raise `UserError` if a new state does not fit its table or view, or repeats a unique value.

    An import may hold forms that validators convert. It only warns for a view, because the stored states of a view need not fit it.
    """
    schemas, _ = await read_schemas(locator.cell, locator.name)
    matchers, warnings = [(model, pattern_of([model.shape]).fullmatch) for model in schemas.models], []
    for model, matches in matchers:
        own = [change async for change in progress.each("matching tables", changes) if matches(change.key)]
        try:
            check = checker_of(model, trusts_code=is_import) if own else None
            async for key, _old, new, _ in progress.each("checking records", own):
                if check and new != EMPTY and (reason := check(key, new) or _other_id(model, key, new)):
                    advice = _IMPORT_ADVICE if is_import and model.is_table else ""
                    cause = f"the record {key} does not fit {model.model}: {reason}"
                    raise unsaved(StateMismatch, cause, advice, outcome=UNCHANGED)
        except UserError as error:
            if model.is_table or not is_import:
                raise
            warn(f"lists of {model} may omit imported records: {cause_of(error)}")
        if model.unique:
            await _check_unique(model, rows, own, progress, is_edit=not (is_import or is_restore))
    try:
        async for key, old, new, _ in progress.each("checking field names", changes):
            models = [model for model, matches in matchers if matches(key)]
            warnings += review_members(models, key, old, new, is_import=is_import or is_restore)
    except UserError as error:
        raise UserError(f"{error} {UNCHANGED}") from None
    for warning in distinct_warnings(warnings):
        warn(warning)


def _other_id(model: ModelSchema, key: str, state: bytes) -> str | None:
    """IDs of other types have several spellings, which only the application can compare."""
    data, fields = decode(state), model.fields()
    for name, text in model.id_texts(key).items():
        is_plain = fields.get(name, {}).get("type") in ("string", "integer") and "format" not in fields[name]
        if is_plain and str(data.get(name, text)) != text:
            return f"{name}: must be the ID in that key"
    return None


async def _check_unique(
    model: ModelSchema, rows: Rows, changes: Sequence[KeyChange], progress: Progress, *, is_edit: bool
) -> None:
    """An edit must have values that can be compared. An export may have older ones."""
    takers: dict[Claim, str] = {}
    columns = published_columns(model)

    def claims(key: str, state: bytes, *, is_new: bool = False) -> set[Claim]:
        try:
            data = model.with_defaults(decode(state)) | model.id_texts(key) if state != EMPTY else {}
        except ValueError:  # a damaged record has none
            return set()
        forms = {name: column.form(data) for name, column in columns.items()}
        try:
            return set(unique_claims(model.model, columns, model.unique, forms.get, is_new=is_new))
        except BadQuery as error:
            raise UserError(f"{key}: {error} {UNCHANGED}") from None

    def refuse_if_taken(key: str, state: bytes) -> None:
        for claim in claims(key, state):
            if takers.get(claim, key) != key:
                fields, keys = " and ".join(claim[0]), f"{key} and {takers[claim]}"
                raise UserError(f"the {fields} must be unique. {keys} would have the same value. {UNCHANGED}")

    async for key, old, new, _ in progress.each("collecting unique values", changes):
        takers.update(dict.fromkeys(claims(key, new, is_new=is_edit) - claims(key, old), key))
    if not takers:
        return
    async for key, _old, new, _ in progress.each("comparing unique values", changes):
        refuse_if_taken(key, new)
    changed, matches = {change.key for change in changes}, pattern_of([model.shape]).fullmatch
    advance = progress.step("comparing stored unique values")
    async for page in rows.pages(KEYS, model.shape.partition("{")[0].rstrip("/")):
        for row in page:
            if row.key not in changed and matches(row.key):
                refuse_if_taken(row.key, row.value)
        advance(len(page))
