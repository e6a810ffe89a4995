"""`synod state NAME --check` and `--accept-release`: whether the stored records fit the models of tables and views."""

import zlib
from functools import partial
from typing import Any, Final
lazy from collections.abc import Sequence

from synod.base import UserError, printable, shortened
from synod.formats.state import ModelSchema, RecordMisfit, Schemas, pattern_of
from synod.framework.service._internal import (
    CHANGE_ADVICE,
    RENAME_ADVICE,
    Model,
    check_keys,
    judge,
    models_of,
    read_history,
)
from synod.framework.state.bulk import KEYS, Rows
from synod.framework.state.location import StateReader, accept_release, checker_of, read_schemas
from synod.tools.cli._output import print_error
lazy from synod.framework.service import Service
lazy from synod.framework.state.admin import StateAdmin

from ._import import load_service

_EXAMPLES_MAX: Final = 1000
"""Of each model, with `--json`."""

_EXAMPLES_SHOWN: Final = 10


def load_release(app: str, name: str) -> Service:
    """Import an application that has a table or a view."""
    if not models_of(service := load_service(app, name)):
        raise UserError(f"{app} has no table and no view, so there is nothing to check.")
    return service


async def check(service: Service | None, admin: StateAdmin) -> tuple[dict[str, Any], str]:
    """Try every record with the models of an application, or else with the published schemas."""
    location = await admin.locate()
    admin.locator.check_finished(location)
    rows, uses_code = await admin.rows(location), service is not None
    models = await _published(admin) if service is None else models_of(service)
    results: list[dict[str, Any]] = [
        {"template": model.template, "kind": "table" if model.is_table else "view", "model": model.model}
        | {"checked": 0, "misfits": 0, "examples": [], "renamed": None, "changed": 0, "changed_examples": []}
        for model, *_ in models
    ]
    patterns = [pattern_of([model.shape]) for model, *_ in models]
    for (model, *_), result in zip(models, results, strict=True):
        if model.changed:  # as for a rename
            result["changed_examples"].append({"key": model.changed.key, "reason": model.changed.reason})
        if model.misfit and model.misfit.is_rename:  # only code can tell, so this is what an instance has found
            result["renamed"] = {"key": model.misfit.key, "reason": model.misfit.reason}
    async for page in admin.pages(rows, KEYS, "checking"):
        for declared, pattern, result in zip(models, patterns, results, strict=True):
            for row in (row for row in page if pattern.fullmatch(row.key)):
                _check_record(declared, row.key, row.value, result)
    refusal = unnoticed = ""
    if service is not None:
        history = await read_history(admin.locator.cell, admin.name)
        refusal = (await judge(admin.name, models, history, partial(_search, admin, rows))).refusal
        refusal = refusal or await _refusal_for_keys(service, admin.reader(location))
        unnoticed = _unnoticed(models, results, history.schemas)
    misfits, lines = sum(result["misfits"] for result in results), []
    for result in results:
        verdict = f"{result['misfits']:,} of {result['checked']:,} records do not" if result["misfits"] else ""
        verdict = verdict or f"all {result['checked']:,} records"
        lines.append(f"{result['kind']} {result['template']}: {verdict} fit {result['model']}")
        lines += [f"  {example['key']}: {example['reason']}" for example in result["examples"][:_EXAMPLES_SHOWN]]
        if (example := result["renamed"]) and not refusal:  # a refusal has the advice that fits it
            lines.append(f"  warning: in records such as {example['key']}, {example['reason']}. {RENAME_ADVICE}")
        if examples := result["changed_examples"]:
            count = f"{result['changed']:,} of them" if uses_code else "warning: an instance has found that some"
            lines.append(f"  {count} load with other values than are stored:")
            lines += [f"  {example['key']}: {example['reason']}" for example in examples[:_EXAMPLES_SHOWN]]
    if any(result["changed_examples"] for result in results) and not refusal:
        lines.append(CHANGE_ADVICE)
    if misfits and not refusal:
        lines.append(
            "Give a new field a default, or keep the old name or type. Or repair the records, with Table.migrate or "
            f"`synod state {admin.name} KEY --edit`. --json lists up to {_EXAMPLES_MAX:,} records of each model."
        )
    changed = sum(result["changed"] for result in results)
    document = {"name": admin.name, "misfits": misfits, "changed": changed, "models": results}
    if service is None:
        document["passed"] = not misfits
        lines.append("This used the published schemas. To run the models' own validators too, add --app MODULE:APP.")
    else:
        document |= {"passed": not (refusal or unnoticed), "refusal": refusal or None}
        lines.append(refusal or unnoticed or "This release can start.")
    return document, "\n".join(map(printable, lines))


async def _search(admin: StateAdmin, rows: Rows, probes: Sequence[Model], *, is_brief: bool) -> list[ModelSchema]:  # noqa: ARG001 -- it takes no sample
    """Return each model with the first record that its check rejects."""
    found = [probe.published for probe in probes]
    patterns = [pattern_of([model.shape]) for model in found]
    if probes:
        async for page in admin.pages(rows, KEYS, "judging"):
            for number, (probe, pattern) in enumerate(zip(probes, patterns, strict=True)):
                for key, state, _ in page:
                    if not found[number].misfit and pattern.fullmatch(key) and (reason := probe.check(key, state)):
                        misfit = RecordMisfit(key, shortened(reason, 300), zlib.crc32(state))
                        found[number] = found[number]._replace(misfit=misfit)
    return found


async def _refusal_for_keys(service: Service, reader: StateReader) -> str:
    try:
        await check_keys(service, reader)
    except UserError as refusal:
        return str(refusal)
    return ""


def _unnoticed(models: Sequence[Model], results: Sequence[dict[str, Any]], schemas: Schemas) -> str:
    """Describe records that a start would not try, because the digest of their model does not cover a validator's helpers."""
    current = {model.digest: model for model in schemas.models}
    for (model, *_), result in zip(models, results, strict=True):
        known = current.get(model.digest)
        if known and ((result["misfits"] and not known.misfit) or (result["changed"] and not known.changed)):
            return (
                f"No instance has reported these records of {model}, and a start would not check them, because "
                f"{model.model} counts as unchanged. Repair them before you deploy."
            )
    return ""


def _check_record(model: Model, key: str, state: bytes, result: dict[str, Any]) -> None:
    """Add one record to the result of its model."""

    def note(count: str, examples: str, reason: str) -> None:
        result[count] += 1
        if result[count] <= _EXAMPLES_MAX:
            result[examples].append({"key": key, "reason": shortened(reason, 300)})

    result["checked"] += 1
    if reason := model.check(key, state):
        note("misfits", "examples", reason)
        return
    if model.renamed and not result["renamed"] and (reason := model.renamed(key, state)):
        result["renamed"] = {"key": key, "reason": shortened(reason, 300)}
    if model.changed and (reason := model.changed(key, state)):
        note("changed", "changed_examples", reason)


async def _published(admin: StateAdmin) -> list[Model]:
    schemas, _ = await read_schemas(admin.locator.cell, admin.name)
    if not schemas.models:
        raise UserError(
            f"{admin.name} has published no schema. A service does that when it starts with a table or a view. "
            "To check against the application's code, add --app MODULE:APP."
        )
    if schemas.refused:
        print_error("the latest release was refused, so this checks the one before it. Use --app for the refused one")
    return [Model(model, checker_of(model, trusts_code=True)) for model in schemas.models]


async def accept(admin: StateAdmin) -> tuple[object, str]:
    """Let the refused release start."""
    await admin.locate()
    templates = [model.template for model in await accept_release(admin.locator.cell, admin.name)]
    return {"accepted": templates}, printable(
        f"{admin.name}: the refused release can start now. It may fail or show wrong values for some records of "
        f"{' and '.join(templates)} until they are converted"
    )
