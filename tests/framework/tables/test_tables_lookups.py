"""With `synod.Lookup`, no lookup misses a spelling or finds a fallback. Without it, only the listed rows do."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import dataclasses
from typing import Annotated, TypeAliasType

import pydantic
import pytest

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both
from framework.tables.lookup_fields import DECLARED_LIMITS, FALLBACKS, SPELLINGS, UNDECLARED_LIMITS, after, known
from synod import Lookup
from synod.framework.conversion import field_value
from synod.framework.state import BadQuery


class Row:
    """A value of a field, in a table that is searched by a filter and in one that has the field as its ID."""

    def __init__(self, app, number, kind, given, *, should_find):
        self._given, self._should_find = given, should_find
        self._model = model = pydantic.create_model(f"Row{number}", id=(int, 1), item=(kind, ...))
        self._by_field, self._by_id = app.table(f"/fields{number}/{{id}}", model), None
        self._stored = model(item=given).item
        if model.model_fields["item"].annotation in (str, int) and "" not in (given, self._stored):
            self._by_id = app.table(f"/ids{number}/{{item}}", model)

    async def _count(self, value):
        return await self._by_field.count(**{"item__contains": value[0]} if type(value) is list else {"item": value})

    async def verdict(self, transact):
        await transact(self._by_field.put, self._model(item=self._given))
        assert self._stored is None or await self._count(self._stored)
        try:
            found = [await self._count(self._given)]
        except synod.UserError as error:
            if "item: Annotated[..., synod.Lookup.VALIDATED]" not in str(error):
                return "refused"
            with pytest.raises(BadQuery, match="Lookup"):  # a visitor's value gets 400
                await self._count(self._given)
            if self._by_id is not None:
                with pytest.raises(BadQuery, match="Lookup"):
                    await self._by_id.get(self._given)
            return "undecided"
        if self._by_id is not None:
            await transact(self._by_id.put, self._model(item=self._given))
            found += [await self._by_id.get(self._given), await transact(self._by_id.delete, self._given)]
        return "right" if set(map(bool, found)) == {self._should_find} else "wrong"


@in_both
@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [False, True])
async def test_each_lookup_keeps_its_verdict(options, is_declared):
    app, rows = synod.Service("lookups", **options), {}

    @app.transaction
    async def transact(function, argument):
        return await function(argument)

    for fields, lookup in ((SPELLINGS, Lookup.VALIDATED), (FALLBACKS, Lookup.AS_GIVEN)):
        for name, kind, *values in fields:
            annotation = Annotated[kind, lookup] if is_declared else kind
            for given in values:
                rows[f"{name}: {given!r}"] = Row(app, len(rows), annotation, given, should_find=fields is SPELLINGS)
    async with app.connect():
        verdicts = {name: await row.verdict(transact) for name, row in rows.items()}
    limits = DECLARED_LIMITS if is_declared else UNDECLARED_LIMITS
    assert {name: verdict for name, verdict in verdicts.items() if verdict != "right"} == limits


Language = Annotated[after(known("en", "de")), Lookup.VALIDATED]


@pytest.mark.parametrize(
    ("kind", "meant"),
    [
        (Language, "en"),
        (Language | None, "en"),
        (list[Language], "en"),
        (TypeAliasType("Alias", Language), "en"),
        (Annotated[Language, Lookup.AS_GIVEN], "fr"),
        (Annotated[Language | None, Lookup.AS_GIVEN], "fr"),
        (Annotated[after(lambda _: None), Lookup.VALIDATED], "fr"),
        (Annotated[after(lambda _: ""), Lookup.VALIDATED], "fr"),
    ],
)
def test_the_last_declaration_in_an_annotation_counts(kind, meant, caplog):
    dataclass = pydantic.dataclasses.dataclass(dataclasses.make_dataclass("Page", [("item", kind)]))
    for model in (pydantic.create_model("Page", item=kind), dataclass):
        assert field_value(model, "item", "fr", is_item=kind == list[Language]) == meant
    assert not caplog.text


@in_both
async def test_a_lookup_as_given_finds_another_case_but_no_fallback(options):
    language = Annotated[after(lambda code: known("en", "de")(code.strip().lower())), Lookup.AS_GIVEN]
    app, model = synod.Service("lookups", **options), pydantic.create_model("Page", code=language, views=(int, 0))
    pages = app.table("/pages/{code}", model)

    @app.transaction
    async def view(code):
        page = await pages.get(code) or await pages.put(model(code=code))
        page.views += 1

    async with app.connect():
        for code in "en", "de", "DE", " de ":
            await view(code)
        assert ((await pages.get("de")).views, await pages.get("fr"), await pages.count(code="DE")) == (3, None, 1)


@pytest.mark.parametrize(
    ("kind", "warning"),
    [
        (Annotated[str, Lookup], "declares nothing"),
        (Annotated[str, Lookup.VALIDATED], "can only run"),
        (Annotated[after(lambda text, info: info.data.get("other", text)), Lookup.VALIDATED], "can only run"),
    ],
)
def test_a_declaration_without_effect_gets_a_warning(kind, warning, caplog):
    for model in (pydantic.create_model("Page", item=kind), dataclasses.make_dataclass("Page", [("item", kind)])):
        assert field_value(model, "item", "fr") == "fr"
    assert caplog.text.count(warning) == 2
