"""Finds where the source may go beyond the public API of other libraries.

As a script, it prints the tests of the known uses, which `make test-latest` runs.
"""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

LISTED = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
TESTS = sorted({f"tests/{test}" for use in LISTED["use"] for test in use["tests"]})
PRIVATE = re.compile(r"(?:^|\.)_[A-Za-z]")
_KINDS = {ast.Attribute, ast.Call, ast.Constant, ast.Subscript, ast.Import, ast.ImportFrom}
_KINDS |= {ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef}


def suspects(root: Path) -> set[str]:
    """Return `FILE NAME` for each name that must be listed, either as documented or as a use with tests."""
    own: dict[Path, set[str]] = {}
    used, found = {}, set()
    for path in root.rglob("*.py"):
        nodes = [node for node in ast.walk(ast.parse(path.read_text())) if _is_relevant(node)]
        own.setdefault(path.parent, set()).update(_defined(nodes))
        used[path] = {*_private_attributes(nodes)}
        found |= {f"{path.name} {name}" for name in _of_libraries(nodes)}
    return found | {f"{path.name} {name}" for path, names in used.items() for name in names - own[path.parent]}


def _is_relevant(node: ast.AST) -> bool:
    """Drop most nodes early, because class patterns are slow."""
    return type(node) in _KINDS or (type(node) is ast.Name and node.id[0] == "_")


def _defined(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def _private_attributes(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield private names, also from strings, and `f_locals`, which reads the variables of other code."""
    for node in nodes:
        match node:
            case ast.Attribute(_, name) if PRIVATE.match(name) or name in ("f_locals", "f_globals", "getclosurevars"):
                yield name
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_]) if (
                PRIVATE.match(name)
            ):
                yield name
            case ast.Constant(str(name)) if re.fullmatch(r"(?!synod)\w[\w.:]*\._[a-z][\w.:]*", name):
                yield name


def _of_libraries(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the submodules of other libraries, their classes that are extended, and their attributes that are replaced."""
    modules, imported = [], {}
    for node in nodes:
        match node:
            case ast.Import(names):
                modules += [alias.name for alias in names]
                imported |= {alias.asname or alias.name: alias.name for alias in names}
            case ast.ImportFrom(module, names, 0):
                modules += [f"{module}.{alias.name}" if PRIVATE.match(alias.name) else module for alias in names]
                imported |= {alias.asname or alias.name: f"{module}.{alias.name}" for alias in names}
            case ast.Call(loader, [ast.Constant(str(module)), *_]) | ast.Subscript(loader, ast.Constant(str(module))):
                if ast.unparse(loader).endswith(("import_module", "part_of", "sys.modules", "sys.modules.get")):
                    modules.append(module.partition(":")[0])
    for module in modules:
        if ("." in module and _is_third_party(module)) or (
            PRIVATE.search(module) and not module.startswith(("synod", "."))
        ):
            yield module
    changed = [base for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
    changed += [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
    for node in changed:
        first, dot, rest = ast.unparse(node).partition(".")
        if first in imported and _is_third_party(imported[first]):
            yield f"{imported[first]}{dot}{rest}"


def _is_third_party(name: str) -> bool:
    return name.partition(".")[0] not in {"", "synod", *sys.stdlib_module_names}


if __name__ == "__main__":
    print("tests/dependencies", *(test for test in TESTS if not test.startswith("tests/dependencies/")))
