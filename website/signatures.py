"""The API pages as the repository shows them: each name's signature, its summary, and a link to its source.

Griffe reads the source without running it, as it does for the site, so every version of Python writes the same text.
"""

import functools
import logging
from collections.abc import Iterator
from pathlib import Path

import griffe

from . import api
from .client_types import ClientTypes
from .markup import document, entries, prose

SOURCE = Path(__file__).resolve().parent.parent / "src"
LINE_MAX = 100
"""A longer signature gets a line for each parameter."""
DECORATORS = ("asynccontextmanager", "contextmanager", "classmethod", "staticmethod")
"""The decorators that change how a function is called."""


def page(name: str) -> str:
    """Return one API page."""
    blocks = [f"# {api.PAGES[name]['title']}", api.PAGES[name]["introduction"]]
    earlier: dict[str, str] = {}
    for title, names in api.sections(name).items():
        blocks.append(title and f"## {title}")
        for path, members in names.items():
            plain_name = path.rpartition(".")[2].removeprefix("Blocking").removeprefix("Async")
            blocks += _entry(path, members, "###" if title else "##", twin=earlier.get(plain_name))
            earlier.setdefault(plain_name, path)
    return document(blocks)


@functools.cache
def _package() -> griffe.Module:
    logging.getLogger("griffe").setLevel(logging.ERROR)  # `make docs` reports the faults of docstrings
    extensions = griffe.load_extensions(ClientTypes)
    return griffe.load(
        "synod", search_paths=[SOURCE], extensions=extensions, allow_inspection=False, docstring_parser="google"
    )


def _find(path: str) -> griffe.Object:
    found = _package()[path.removeprefix("synod.")]
    return found.final_target if found.is_alias else found


def _entry(path: str, members: list[str], heading: str, *, twin: str | None) -> Iterator[str]:
    """Yield the blocks of one name. `twin` is an earlier class of the page, of which it is the sync or async form."""
    found = _find(path)
    source = found.filepath.relative_to(SOURCE.parent).as_posix()
    yield f"{heading} `{path}`"
    yield _python(_declaration(found, path.rpartition(".")[2], constructor=path not in api.WITHOUT_CONSTRUCTOR))
    yield f"{_summary(found)} [Source](../../../{source})".lstrip()
    if path in api.WITH_ARGUMENTS:
        yield _arguments(found)
    summaries = _summaries(found, members)
    twin_summaries = _summaries(_find(twin), api.members()[twin]) if twin else {}
    alike = [name for name in members if summaries[name] == twin_summaries.get(name)]
    if alike:
        yield f"These members work like those of `{twin}`:"
        yield _python("\n".join(_declaration(found.all_members[name], name) or name for name in alike))
    for name in members:
        if name in alike:
            continue
        member = found.all_members[name]
        yield f"{heading}# `{found.name}.{name}`"
        yield _python(_declaration(member, name))
        yield summaries[name]
        if path in api.WITH_ARGUMENTS:
            yield _arguments(member)


def _summaries(owner: griffe.Object, members: list[str]) -> dict[str, str]:
    """The summary of each member, from its own docstring or from that of its class."""
    attributes = _described(owner, griffe.DocstringSectionKind.attributes)
    return {name: _summary(owner.all_members[name]) or prose(attributes.get(name, "")) for name in members}


def _python(code: str) -> str:
    return code and f"```python\n{code}\n```"


def _summary(found: griffe.Object) -> str:
    """The first paragraph of the docstring."""
    return prose(found.docstring.value.partition("\n\n")[0]) if found.docstring else ""


def _arguments(found: griffe.Object) -> str:
    """The list of the arguments, which a dataclass describes as its attributes."""
    kinds = griffe.DocstringSectionKind
    described = _described(found, kinds.parameters) or _described(found, kinds.attributes)
    return entries((f"`{name}`", text) for name, text in described.items())


def _described(owner: griffe.Object, kind: griffe.DocstringSectionKind) -> dict[str, str]:
    """The descriptions in a section of a docstring, such as `Args:`, by name."""
    sections = owner.docstring.parsed if owner.docstring else []
    return {item.name: item.description for section in sections if section.kind is kind for item in section.value}


def _declaration(found: griffe.Object, name: str, *, constructor: bool = True) -> str:
    if found.is_function:
        keyword = "async def" if "async" in found.labels else "def"
        decorators = [str(decorator.value).rpartition(".")[2] for decorator in found.decorators]
        shown = "".join(f"@{decorator}\n" for decorator in decorators if decorator in DECORATORS)
        returns = str(found.returns or "").removeprefix("keys.")  # an internal package
        return shown + _call(f"{keyword} {name}", _parameters(found), f" -> {returns}" if returns else "")
    if found.is_attribute:
        return f"{name}: {found.annotation}" if found.annotation else ""
    if not found.is_class:
        return ""
    if not constructor:
        return f"class {name}"
    if "__init__" in found.all_members:
        return _call(f"class {name}", _parameters(found.all_members["__init__"]))
    bases = [str(base) for base in found.bases]
    if bases == ["NamedTuple"]:
        fields = [field for field in found.attributes.values() if "property" not in field.labels]
        return _call(f"class {name}", [_parameter(field.name, field.annotation, field.value) for field in fields])
    return _call(f"class {name}", bases) if bases else f"class {name}"


def _call(head: str, parameters: list[str], tail: str = "") -> str:
    line = f"{head}({', '.join(parameters)}){tail}"
    if len(line) <= LINE_MAX:
        return line
    return "\n".join([f"{head}(", *(f"    {parameter}," for parameter in parameters), f"){tail}"])


def _parameters(function: griffe.Function) -> list[str]:
    kinds = griffe.ParameterKind
    written: dict[griffe.ParameterKind, list[str]] = {kind: [] for kind in kinds}
    for parameter in function.parameters:
        if parameter.name not in ("self", "cls"):
            stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
            default = None if stars else parameter.default
            written[parameter.kind].append(_parameter(stars + parameter.name, parameter.annotation, default))
    if written[kinds.positional_only]:
        written[kinds.positional_only].append("/")
    if written[kinds.keyword_only] and not written[kinds.var_positional]:
        written[kinds.var_positional].append("*")
    return [parameter for kind in kinds for parameter in written[kind]]


def _parameter(name: str, annotation: object, default: object) -> str:
    return name + ("" if annotation is None else f": {annotation}") + ("" if default is None else f" = {default}")
