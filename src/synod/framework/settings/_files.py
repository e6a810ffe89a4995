"""Read settings from a JSON, YAML or TOML file."""

import codecs
import datetime as dt
import re
from pathlib import PurePath
from typing import Any, Final

lazy import yaml

from synod.base import parse_toml, text_of

from ._errors import Invalid
from ._input import Scalar, number, parse_json, unique

_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_INTEGER: Final = re.compile(r"[-+]?(0|[1-9][0-9_]*|0x[0-9a-fA-F_]+|0o[0-7_]+)")
_FRACTION: Final = re.compile(r"[-+]?((0|[1-9][0-9_]*)(\.[0-9_]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?")
_TOML_START: Final = re.compile(r"(\s*#.*\n)*\s*(\[|[\w.\"-]+\s*=)")
_UNQUOTED: Final = "!unquoted"
_YAML_SIZE_MAX: Final = 1 << 20


def parse_file(data: bytes, name: str) -> dict[str, Any]:
    """Parse a settings file into values for `Settings.change` or `Editor.change`.

    Example:
        ```python
        await shop.change(parse_file(Path("shop.yaml").read_bytes(), "shop.yaml"))
        ```

    Args:
        data: JSON, YAML or TOML, encoded in UTF-8, or in UTF-16 with a byte order mark.
        name: The file name. Its suffix selects the format. With an unknown suffix, the format is detected.

    Returns:
        The values by name. Unquoted values keep their spelling until the type of their field is known.

    Raises:
        Invalid: The content is malformed, or is not a mapping of names to values.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16") if is_utf16 else text_of(data)
    except ValueError as error:
        raise Invalid(f"{name} cannot be read: {error}. Nothing was published.") from None
    text = re.sub(r"\r\n?", "\n", text)
    form = PurePath(name).suffix.lower().removeprefix(".").replace("yml", "yaml")
    if form not in _PARSERS:
        form = "json" if text.lstrip().startswith("{") else "toml" if _TOML_START.match(text) else "yaml"
    try:
        values = _PARSERS[form](text)
    except (ValueError, RecursionError) as error:
        why = "it is nested too deeply" if isinstance(error, RecursionError) else error
        raise Invalid(f"{name} is not valid {form.upper()}: {why}. Nothing was published.") from None
    if not isinstance(values, dict) or not values:
        raise Invalid(f"{name} must contain a mapping of setting names to values. Nothing was published.")
    return values


def _toml(text: str) -> object:
    def plain(value: object) -> object:
        if isinstance(value, dict):
            return {key: plain(one) for key, one in value.items()}
        if isinstance(value, list):
            return [plain(one) for one in value]
        return value.isoformat() if isinstance(value, dt.date | dt.time) else value

    return plain(parse_toml(text, parse_float=number))


def _yaml(text: str) -> object:
    """Parse YAML without its implicit types, which would read `NO` as false, `1.10` as 1.1 and `12:30` as 750."""
    sizes: dict[yaml.Node, int] = {}

    class Loader(yaml.SafeLoader):
        yaml_implicit_resolvers: Any = {}  # noqa: RUF012 -- PyYAML's way to configure a loader
        size = 0  # of all values so far, with aliases expanded: a few lines of aliases can stand for gigabytes

        def compose_node(self, parent: Any, index: Any) -> yaml.Node:  # noqa: ANN401 -- as in PyYAML
            before = self.size
            node = super().compose_node(parent, index)
            self.size += sizes.get(node, 1 + len(node.value) if isinstance(node, yaml.ScalarNode) else 1)
            sizes[node] = self.size - before
            if self.size > _YAML_SIZE_MAX:
                raise ValueError("with its aliases expanded, it is larger than 1 MiB, the limit for a version")
            return node

        def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
            self.flatten_mapping(node)
            return {str(key.value): self.construct_object(value, deep=deep) for key, value in node.value}

        def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:  # noqa: ANN401 -- as in PyYAML
            node = super().compose_mapping_node(anchor)
            try:
                unique((str(key.value), None) for key, _ in node.value if key.value != "<<")
            except ValueError as error:
                raise ValueError(f"{error} in the mapping at line {node.start_mark.line + 1}") from None
            return node

    loader: Any = Loader
    loader.add_implicit_resolver("tag:yaml.org,2002:merge", re.compile("<<$"), None)
    loader.add_implicit_resolver(_UNQUOTED, re.compile(""), None)
    loader.add_constructor(_UNQUOTED, lambda _, node: _unquoted(node.value))
    try:
        documents = [one for one in yaml.load_all(text, Loader) if one is not None]
    except yaml.YAMLError as error:
        raise ValueError(" ".join(line.strip() for line in str(error).splitlines() if line.strip() != "^")) from None
    if len(documents) > 1:
        raise ValueError("it contains several documents")
    return documents[0] if documents else None


def _unquoted(text: str) -> object:
    if text in ("", "~", "null", "Null", "NULL"):
        return None
    if text.lower() in _BOOLEANS:
        return Scalar(text, _BOOLEANS[text.lower()])
    if _INTEGER.fullmatch(text):
        return Scalar(text, int(text.replace("_", ""), 0))
    return number(text) if _FRACTION.fullmatch(text) else text


_PARSERS: Final = {"json": parse_json, "toml": _toml, "yaml": _yaml}
