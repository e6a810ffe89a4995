"""The files of the page: every sentence has a translation, and nothing that users wrote can become markup."""

import ast
import re
from pathlib import Path

import synod.admin.findings
import synod.server.page

ROOM = Path(synod.server.page.__file__).parent
TABLES = sorted((ROOM / "files").glob("chinese*.js"))
SCRIPT = "".join(file.read_text() for file in (ROOM / "files").glob("*.js") if file not in TABLES)


def sentences() -> set[str]:
    """What the page shows: in the script the arguments of `t` and its relatives, in Python the sentences of findings."""
    found = set(re.findall(r'\b(?:t|button|search)\(\s*"([^"]+)"', SCRIPT)) | set(
        re.findall(r'^  name: "(\w+)"', SCRIPT, re.MULTILINE)
    )
    found |= {
        text for choice in re.findall(r"\bt\([^()\"]*\?([^()]*)\)", SCRIPT) for text in re.findall(r'"([^"]+)"', choice)
    }
    for names in re.findall(r"columns\(([^()]*)\)", SCRIPT):
        found |= set(re.findall(r'"([^"]+)"', names)[1:])
    rules = Path(synod.admin.findings.__file__).parent.glob("_[a-z]*.py")
    for node in (node for file in rules for node in ast.walk(ast.parse(file.read_text()))):
        if isinstance(node, ast.List) and node.elts and isinstance(node.elts[0], ast.Constant):
            found.add(str(node.elts[0].value))
    return found


def test_every_sentence_has_a_translation():
    """The English sentence is the key of the table, and placeholders are the same in both languages."""
    table = dict(re.findall(r'"((?:[^"\\]|\\.)*)":\s+"((?:[^"\\]|\\.)*)"', "".join(map(Path.read_text, TABLES))))
    assert len(sentences()) > 80
    assert sorted(sentences() - set(table)) == []
    for english, chinese in table.items():
        assert set(re.findall(r"\{\d\}", english)) == set(re.findall(r"\{\d\}", chinese)), english


def test_text_stays_text():
    """No way that parses a text as HTML or code is used."""
    for way in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "Function(", "srcdoc"):
        assert way not in SCRIPT, way
