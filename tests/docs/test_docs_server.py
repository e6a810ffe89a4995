"""The reference of config keys and HTTP routes agrees with the code."""

import json
import re
from pathlib import Path

from website import tables

from _docs import blocks, page
from synod.admin._status import CoreStatus, ReplicaStatus
from synod.server import config_keys, load_config
from synod.server._config import _TOP
from synod.server._status import STATUS


def test_the_table_of_config_keys_is_that_of_the_code() -> None:
    """Every key and section is explained, and an optional key has its default and the bounds of a number."""
    table = dict(re.findall(r"^\| `(.*?)` \| (.*) \|$", tables.config(), flags=re.MULTILINE))
    assert {re.search(r"\w+", key)[0] for key in table} == _TOP
    for key, (default, bounds) in config_keys().items():
        assert f"Default: `{json.dumps(default)}`" in table[key]
        assert bounds in table[key] or not bounds[0].isdigit()


def test_the_example_of_a_config_can_be_used(tmp_path: Path) -> None:
    """A replica would start with it."""
    [example, *_] = blocks("toml", page("reference/configuration"))
    (tmp_path / "replica-1.toml").write_text(example.replace('"..."', f'"{32 * "a"}"'))
    assert [member.id for member in load_config(str(tmp_path / "replica-1.toml")).peers] == [1, 2, 3]


def test_every_field_of_the_status_is_explained() -> None:
    """Each field of `/status` is explained once, at its definition, to which the manual links."""
    entries = re.findall(r"^ {4,8}(\w+(?:, \w+)*): ", CoreStatus.__doc__ + ReplicaStatus.__doc__, flags=re.MULTILINE)
    assert sorted(", ".join(entries).split(", ")) == sorted(STATUS)
    assert "admin/_status.py)" in page("reference/metrics")
