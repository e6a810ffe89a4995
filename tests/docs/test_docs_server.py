"""The reference of config keys and HTTP routes agrees with the code."""

from __future__ import annotations

import json
import re
from pathlib import Path

from _docs import blocks, page, rows
from synod.server import config_keys, load_config
from synod.server._status import STATUS


def test_the_table_of_config_keys_is_that_of_the_code() -> None:
    """Every key with a default, in the order of `synod serve --keys`, with its default and the bounds of a number."""
    table = rows(page("reference/configuration"), "keys")
    known = config_keys()
    assert [row[0] for row in table] == [f"`{key}`" for key in known]
    for (_, default, value, _), (expected, bounds) in zip(table, known.values(), strict=True):
        assert default == f"`{json.dumps(expected)}`"
        assert value == bounds or not bounds[0].isdigit()


def test_the_example_of_a_config_can_be_used(tmp_path: Path) -> None:
    """A replica would start with it."""
    [example, *_] = blocks("toml", page("reference/configuration"))
    (tmp_path / "replica-1.toml").write_text(example.replace('"..."', f'"{32 * "a"}"'))
    assert [member.id for member in load_config(str(tmp_path / "replica-1.toml")).peers] == [1, 2, 3]


def test_every_field_of_the_status_is_explained() -> None:
    """The first column names the fields that `/status` has, and no others."""
    assert {name for row in rows(page("reference/http"), "status") for name in re.findall(r"`(\w+)`", row[0])} == set(
        STATUS
    )
