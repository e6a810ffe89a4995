"""All readers of a published schema follow references and unions in the same way."""

import pytest

from synod import UserError
from synod.formats.state import ModelSchema, field_names, plain_parts
from synod.framework.conversion import schema_validator
from synod.framework.service.instance._dropped_fields import dropped_fields
from synod.framework.state.admin import review_members
from synod.tools.cli.state._model_reader import ModelReader

ADDRESS = {"$ref": "#/$defs/Address"}
SPELLINGS = [ADDRESS, {"anyOf": [ADDRESS, {"type": "null"}]}, {"oneOf": [ADDRESS]}, {"allOf": [ADDRESS]}]


def user(address, field="floor"):
    definition = {"type": "object", "properties": {field: {"type": "integer"}}}
    return {"type": "object", "properties": {"address": address}, "$defs": {"Address": definition}}


@pytest.mark.parametrize("address", SPELLINGS, ids=lambda address: next(iter(address)))
def test_every_reader_finds_a_nested_field(address):
    model = ModelSchema("/users/{id}", "/users/{}", False, "User", user(address))
    assert [*map(str, dropped_fields(model.schema, user(address, "level")))] == ["address.floor"]
    assert "address.floor" in schema_validator(model.schema, trusts_code=False)(b'{"address":{"floor":"high"}}')
    assert ModelReader([model]).read("/users/1", {"address": {"floor": "3"}}) == {"address": {"floor": 3}}
    with pytest.raises(UserError, match="did you mean floor"):
        review_members([model], "/users/1", b"{}", b'{"address":{"flor":3}}', is_import=True)


def test_a_union_that_contains_itself_ends():
    root = {"$defs": {"Address": {"anyOf": [ADDRESS, {"type": "string"}]}}}
    assert plain_parts(ADDRESS, root) == [{"type": "string"}]


def test_damaged_keywords_count_as_absent():
    assert plain_parts(ADDRESS, {"$defs": 1}) == []
    assert plain_parts({"anyOf": 1}, {}) == [{"anyOf": 1}]
    assert field_names("name", {"x-names": 1}) == ("name",)
