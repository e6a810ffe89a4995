"""What applies to every page: links work, and the commands and tests that it cites exist."""

import re
from pathlib import Path

import click
from website.pages import full_text, generated

from _cases import in_one_test
from _docs import DOCUMENTS, ROOT, blocks
from mutants.catalog import load
from synod.server import config_keys
from synod.tools.cli._app import app

MUTANTS = {mutant.name for mutant in load()}


def anchors(document: Path) -> set[str]:
    """The places in a page that a link may name, as GitHub makes them of its headings."""
    text = re.sub(r"^```.*?^```", "", full_text(document), flags=re.DOTALL | re.MULTILINE)
    headings = [re.sub(r"\[(.*?)\]\(.*?\)", r"\1", line) for line in re.findall(r"^#+ (.*)$", text, flags=re.MULTILINE)]
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@in_one_test("document", sorted({*DOCUMENTS, *generated()}))
def test_links_lead_somewhere(document: Path) -> None:
    """Every relative link is a file, and its anchor a heading there. Only generated text may link to a generated page."""
    for target, anchor in re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", full_text(document)):
        if "://" not in target:
            page = (document.parent / target).resolve() if target else document
            assert page.exists() or (page in generated() and f"]({target}" in generated().get(document, "")), target
            assert not anchor or anchor in anchors(page), f"{target}#{anchor}"


def test_the_pages_that_the_code_names_exist() -> None:
    """Findings, error messages and docstrings send their readers to pages and headings."""
    broken = [
        f"{source.name}: {path}#{anchor}"
        for source in (ROOT / "src").rglob("*.py")
        for path, anchor in re.findall(r"\b(docs/[\w/-]+\.md)#?([\w-]*)", source.read_text())
        if not (ROOT / path).exists() or (anchor and anchor not in anchors(ROOT / path))
    ]
    assert broken == []


@in_one_test("document", DOCUMENTS)
def test_cited_tests_mutants_and_make_targets_exist(document: Path) -> None:
    """A promise that names its test names one that is there; the same for mutants and for commands of make."""
    text = " ".join(document.read_text().split())
    for path, name in re.findall(r"`(tests/[\w./]+?)(?:::(\w+))?`", text):
        assert (ROOT / path).exists(), path
        if name:
            assert re.search(rf"def {name}\(", (ROOT / path).read_text()), f"{path}::{name}"
    for mutants in re.findall(r"[Mm]utants?:? ((?:`[\w-]+`(?:, )?)+)", text):
        for mutant in re.findall(r"`([\w-]+)`", mutants):
            assert mutant in MUTANTS
    makefile = (ROOT / "Makefile").read_text()
    for target in re.findall(r"`make ([\w-]+)", text):
        assert re.search(rf"^{target}:", makefile, flags=re.MULTILINE), target


def commands_in(text: str) -> list[list[str]]:
    """The words of each `synod ...` in a page's shell blocks and tables of commands, without prompts, `sudo` and paths."""
    lines = [line for language in ("sh", "console") for block in blocks(language, text) for line in block.splitlines()]
    lines += re.findall(r"^\| `(synod [^`]+)` \|", text, flags=re.MULTILINE)
    found = [re.match(r"(?:\w+\$ )?(?:sudo )?(?:\S+/bin/)?synod ([^|;>&]*)", line) for line in lines]
    return [match[1].split() for match in found if match is not None]


@in_one_test("document", DOCUMENTS)
def test_every_command_exists(document: Path) -> None:
    """Each `synod COMMAND` that a page shows in a terminal is one, with all of the options."""
    for words in commands_in(document.read_text()):
        command: click.Command = app
        while isinstance(command, click.Group):
            if words[:1] == ["--version"] or (
                command.invoke_without_command and (not words or words[0].startswith("-"))
            ):
                break
            command = command.commands[words.pop(0)]
        known = {name for parameter in command.params for name in parameter.opts}
        given = words[: words.index("--")] if "--" in words else words
        assert {word for word in given if word.startswith("-")} <= {*known, "-"}, command.name


def shell_comments(text: str) -> list[str]:
    """The comments in a page's blocks for a terminal. Output, quoted text and here-documents may contain a `#`."""
    found = []
    for _, language, code in re.findall(r"(?ms)^[ >]*(`{3,}|~{3,}) *([\w-]*)[^\n]*\n(.*?)^[ >]*\1", text):
        if language == "console":
            commands = "\n".join(re.findall(r"(?m)^[ >]*\S*\$ ((?:.*\\\n)*.*)", code))
        elif language in ("", "sh", "bash", "zsh", "shell", "powershell", "bat", "cmd"):
            commands = re.sub(r"""(?ms)<<-? *['"]?(\w+)['"]?([^\n]*)\n.*?^\s*\1$""", r"\2", code)
        else:
            continue
        found += filter(None, re.findall(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|(?<![^\s;])(#.*)""", commands))
    return found


def test_no_command_to_paste_has_a_comment() -> None:
    """Interactive zsh and cmd.exe treat `#` as an ordinary word, so a comment becomes arguments or an unknown command."""
    folders = ("bench", "deploy", "examples", "spec", "src", "tests", "website", ".ci", ".github")
    others = [path for folder in folders for path in (ROOT / folder).rglob("*.md")]
    installed = {"node_modules", "site-packages"}
    found = [
        f"{document.relative_to(ROOT)}: {comment}"
        for document in (*DOCUMENTS, *others)
        if installed.isdisjoint(document.relative_to(ROOT).parts)
        for comment in shell_comments(document.read_text())
    ]
    assert not found, "\n".join(["Move these comments into the text:", *found])


def test_no_page_installs_synod_from_pypi() -> None:
    """It is not there, as the README says: after `pip uninstall synod` the machine would be left without it."""
    for document in DOCUMENTS:
        assert not re.findall(r"pip\s+install\s+synod(?:-cell)?[`\s]", document.read_text()), document.name
    for path in (*DOCUMENTS, *ROOT.glob("examples/*/README.md"), *ROOT.glob("src/**/*.py")):
        assert not re.findall(r"\bsynod(?:-cell)?\[[a-z]+\]", path.read_text()), f"{path}: name the extra's package"


def test_examples_for_several_machines_use_a_login() -> None:
    """A cell beyond loopback has TLS and asks for a login, so its addresses alone do not get a program in."""
    for document in DOCUMENTS:
        assert not re.findall(r"SYNOD_CELL=(?!127\.)[\w.-]+:\d+", document.read_text()), document.name


def test_examples_ask_for_session_timeouts_that_a_cell_grants() -> None:
    """A cell raises a shorter timeout to its minimum, so a hand-over would take longer than the page says."""
    minimum, _ = config_keys()["session.timeout_ms_min"]
    for document in ROOT.glob("docs/guide/*.md"):
        for asked in re.findall(r"session_timeout_ms ?= ?([\d_]+)", document.read_text()):
            assert int(asked) >= minimum, document.name


def test_examples_keep_out_of_the_records_of_jobs() -> None:
    """A pasted `synod rm -r /jobs` would let every migration run again, and the live page shows a queue there as jobs."""
    for document in DOCUMENTS:
        assert not re.findall(r'(?:synod (?:create|set|rm)(?: -\w+)* |Queue\(cell, ")/jobs\b', document.read_text())
