"""The Python examples of the manual run, and print what their comments say. `tests/_docs.py` explains the markers."""

import ast
import contextlib
import re
import sqlite3
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from _cases import in_one_test
from _docs import DOCS, ROOT, empty, paste, printed

PAGES = [
    page
    for folder in ("start", "concepts", "guide", "operations", "reference")
    for page in sorted((DOCS / folder).glob("*.md"))
]
BLOCK = re.compile(
    r"^(?: *<!-- (fragment|example: [\w-]+) -->\n+)? *```python[^\n]*\n(.*?)^ *```", flags=re.DOTALL | re.MULTILINE
)


def python_blocks(page: Path) -> list[tuple[str, str]]:
    """The marker, which may be empty, and the code of each Python block."""
    return [(marker, textwrap.dedent(code)) for marker, code in BLOCK.findall(page.read_text())]


def unmarked(page: Path) -> list[str]:
    return [code for marker, code in python_blocks(page) if not marker]


@pytest.fixture
def _databases_closed(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the SQLite connections that an example leaves open: Python 3.13 warns of each."""
    connect = sqlite3.connect
    with contextlib.ExitStack() as connections:
        monkeypatch.setattr(
            sqlite3, "connect", lambda path: connections.enter_context(contextlib.closing(connect(path)))
        )
        yield


@pytest.mark.usefixtures("_databases_closed")
@pytest.mark.parametrize(
    "page", [page for page in PAGES if unmarked(page)], ids=lambda page: f"{page.parent.name}-{page.stem}"
)
def test_examples_print_what_they_say(
    page: Path, hosts: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Each example works in an empty cell, and also with the data that the examples before it have left."""
    monkeypatch.setenv("SYNOD_CELL", hosts)
    for alone in (True, False):
        empty(hosts)
        for number, code in enumerate(unmarked(page), 1):
            directory = tmp_path / f"{alone}-{number}"
            directory.mkdir()
            monkeypatch.chdir(directory)
            if alone:
                empty(hosts)
            paste(code, hosts)
            assert capsys.readouterr().out.splitlines() == printed(code), code


def test_the_example_in_the_reference_of_the_simulator_prints_what_it_says(capsys: pytest.CaptureFixture[str]) -> None:
    """The page's other blocks are signatures."""
    code = unmarked(DOCS / "reference" / "api" / "simulation.md")[0]
    paste(code, "unused")
    assert capsys.readouterr().out.splitlines() == printed(code) != []


@in_one_test("page", PAGES)
def test_every_block_is_valid_python(page: Path) -> None:
    """This includes the fragments, which no test runs."""
    for _, code in python_blocks(page):
        compile(code, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)


def test_every_named_example_is_used_by_a_test() -> None:
    """A marker takes a block out of the tests above, so another test must ask for it."""
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    for page in PAGES:
        for name in re.findall(r"<!-- example: ([\w-]+) -->", page.read_text()):
            assert f'"{name}"' in tests, f"{page.name}: {name}"


@in_one_test("page", PAGES)
def test_a_page_says_what_its_examples_need(page: Path) -> None:
    """A page explains a `cell` that its examples do not create. FastAPI is not installed with synod."""
    text = " ".join(page.read_text().split())
    if any("cell." in code and not re.search("^import ", code, flags=re.MULTILINE) for code in unmarked(page)):
        assert re.search(r"`cell` is a \[?connected client", text)
    assert "from fastapi" not in text or re.search(r"pip install [^`]*fastapi", text)
