"""The documents say what is true: examples run, links lead somewhere, tests that are cited exist."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shlex
import sqlite3
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from starlette.testclient import TestClient

import synod
import synod.recipes
import synod.service
from _cases import in_one_test
from _cells import wait_for
from synod.balance import POLICY_NAMES
from synod.server import config_keys, load_config
from synod.server._status import STATUS
from synod.testing import CellFixture
from synod.tools.cli import _reference
from synod.tools.cli._app import app
from synod.tools.torment import FAULTS

ROOT = Path(__file__).parent.parent
DOCUMENTS = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]
MUTANTS = {patch.stem for patch in (ROOT / "tests" / "mutants").rglob("*.patch")}
README = (ROOT / "README.md").read_text()


def blocks(language: str, text: str = README) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, flags=re.DOTALL | re.MULTILINE)


@pytest.fixture(scope="module")
def hosts() -> Iterator[str]:
    """One cell for all examples."""
    with synod.local() as cell:
        yield cell.hosts


def named(path: Path) -> str:
    return str(path.relative_to(ROOT))


def anchors(document: Path) -> set[str]:
    """The places in a page that a link may name, as GitHub makes them of its headings."""
    text = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = [re.sub(r"\[(.*?)\]\(.*?\)", r"\1", line) for line in re.findall(r"^#+ (.*)$", text, flags=re.MULTILINE)]
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@in_one_test("document", DOCUMENTS)
def test_links_lead_somewhere(document: Path) -> None:
    """Every relative link is a file of this repository, and its anchor a heading there."""
    for target, anchor in re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", document.read_text()):
        if "://" not in target:
            page = document.parent / target if target else document
            assert page.exists(), target
            assert not anchor or anchor in anchors(page), f"{target}#{anchor}"


@in_one_test("document", DOCUMENTS)
def test_every_section_is_there_once_and_in_the_contents(document: Path) -> None:
    """A page for look-up that begins with a list of its sections names all of them, in their order."""
    text = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)
    sections = re.findall(r"^## (.*)$", text, flags=re.MULTILINE)
    assert len(sections) == len(set(sections))
    if document.name not in (
        "OPERATING.md",
        "client.md",
        "edge.md",
        "jobs.md",
        "limits.md",
        "integrations.md",
        "locks-and-recipes.md",
        "requests.md",
        "services.md",
        "settings.md",
        "stores.md",
        "testing.md",
    ):
        return
    contents = re.findall(r"^- \[(.*?)\]\(#[\w-]+\)$", text.partition("\n## ")[0], flags=re.MULTILINE)
    assert contents == sections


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


def test_every_promise_has_its_evidence() -> None:
    """Each line of the guarantees, and each bug of another system, has tests and a bug made on purpose that they find."""
    text = (ROOT / "docs" / "internals" / "evidence.md").read_text()
    sections = dict(re.findall(r"^### (.*?)\n(.*?)(?=^##|\Z)", text, flags=re.DOTALL | re.MULTILINE))
    tables = re.findall(
        r"^\| when \| then \|\n\|---\|---\|\n(.*?)\n\n",
        (ROOT / "docs" / "GUARANTEES.md").read_text(),
        flags=re.DOTALL | re.MULTILINE,
    )
    promises = [line.split(" | ")[0].removeprefix("| ") for table in tables for line in table.splitlines()]
    assert list(sections)[: len(promises)] == promises
    assert len(promises) >= 61
    assert len(sections) >= len(promises) + 26
    for name, section in sections.items():
        assert re.search(r"^- Tests:\s[^`]*`tests/", section, flags=re.MULTILINE), name
        assert re.search(r"^- Mutants:\s+`[\w-]+", section, flags=re.MULTILINE), name


def empty(hosts: str) -> None:
    """Delete what other examples have left."""
    with synod.BlockingCell(hosts) as cell:
        for name in set(cell.children("/")) - {"zookeeper"}:
            with contextlib.suppress(synod.NoNode):  # the cell removes empty containers by itself
                cell.delete(f"/{name}", recursive=True)


def at(hosts: str, example: str) -> str:
    """An example with the addresses of this cell."""
    return re.sub(r'(synod\.connect|BlockingCell)\("[^"]*"', rf'\1("{hosts}"', example)


GUIDES = ("client", "edge", "errors", "jobs", "limits", "locks-and-recipes", "requests", "settings", "stores")
EXAMPLES = [
    pytest.param(example, id=f"{name}-{number}")
    for name in GUIDES
    for number, example in enumerate(blocks("python", (ROOT / "docs" / "guide" / f"{name}.md").read_text()), 1)
    if name != "requests" or "Discovery(" in example  # tests/framework/service has the others, which need processes
]


@pytest.fixture
def _databases_closed(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the SQLite connections that an example leaves open: Python 3.13 warns of each."""
    connect = sqlite3.connect
    with contextlib.ExitStack() as connections:
        monkeypatch.setattr(
            sqlite3, "connect", lambda path: connections.enter_context(contextlib.closing(connect(path)))
        )
        yield


def paste(example: str, hosts: str) -> None:
    """Run an example as a file of its own, or else inside the `async with` of the first example of the client."""
    if re.search("^import ", example, flags=re.MULTILINE):
        exec(compile(at(hosts, example), "<example>", "exec", dont_inherit=True), {})
        return
    names: dict[str, Any] = {"synod": synod, "asyncio": asyncio}
    exec("async def pasted(cell):\n" + textwrap.indent(example, "    "), names)

    async def main() -> None:
        async with synod.connect(hosts) as cell, asyncio.timeout(30):
            await names["pasted"](cell)

    asyncio.run(main())


def said_by(example: str) -> list[str]:
    """The output that the comments of an example promise."""
    return re.findall(r"^ *print\(.*\) +# (.*)$", example, flags=re.MULTILINE)


@pytest.mark.usefixtures("_databases_closed")
@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_of_a_guide_prints_what_it_says(
    example: str, hosts: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each one works alone, against an empty cell that is really there."""
    empty(hosts)
    paste(example, hosts)
    assert capsys.readouterr().out.splitlines() == said_by(example)


@pytest.mark.usefixtures("_databases_closed")
def test_the_examples_work_one_after_the_other(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A reader keeps one cell, with all that the README and the earlier examples have left in it."""
    empty(hosts)
    paste(blocks("python")[0], hosts)
    capsys.readouterr()
    for case in EXAMPLES:
        example = str(case.values[0])
        paste(example, hosts)
        assert capsys.readouterr().out.splitlines() == said_by(example), case.id


def guide(name: str) -> str:
    return (ROOT / "docs" / "guide" / f"{name}.md").read_text()


@in_one_test("name", GUIDES)
def test_a_page_says_what_its_examples_take_for_granted(name: str) -> None:
    """A page whose examples use a `cell` that they do not make says what it is. FastAPI does not come with synod."""
    text = guide(name)
    if any(
        "cell" in block and not re.search("^import ", block, flags=re.MULTILINE) for block in blocks("python", text)
    ):
        assert re.search(r"`cell` is\s+a \[?connected client|use `cell` without making it", text)
    assert "from fastapi" not in text or "pip install fastapi" in text


def test_the_command_of_the_settings_changes_the_price(synod_cell: CellFixture) -> None:
    """The first example serves, and takes the value of the command below it."""
    names: dict[str, Any] = {}
    exec(blocks("python", guide("settings"))[0], names)
    command = shlex.split(blocks("sh", guide("settings"))[0].splitlines()[1], comments=True)
    with TestClient(names["app"]) as client:
        assert client.get("/price").json() == 100
        assert not app([*command[1:], "--cell", synod_cell.hosts], standalone_mode=False)
        wait_for(lambda: client.get("/price").json() == 90, "the new price")


def test_the_application_with_jobs_starts(synod_cell: CellFixture) -> None:
    """Its lifespan brings the four jobs into the cell that `SYNOD_CELL` names."""
    names: dict[str, Any] = {"__name__": "shop"}
    exec(blocks("python", guide("jobs"))[0], names)
    cell = synod_cell.connect_blocking()
    with TestClient(names["app"]):
        wait_for(lambda: sum(name.startswith("shop.") for name in cell.children("/jobs/shop")) == 4, "the jobs")


def test_the_example_for_contributors_runs_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    """The seed breaks no promise."""
    [example] = re.findall(r"```python\n(.*?) *```", (ROOT / "CONTRIBUTING.md").read_text(), flags=re.DOTALL)
    exec(textwrap.dedent(example), {})
    assert capsys.readouterr().out == "None\n"


def commands_in(text: str) -> list[list[str]]:
    """The words of each `synod ...` in a page's blocks for a terminal, without prompts, `sudo` and paths."""
    lines = [
        line.split("#")[0]
        for language in ("sh", "console")
        for block in blocks(language, text)
        for line in block.splitlines()
    ]
    found = [re.match(r"(?:\w+\$ )?(?:sudo )?(?:\S+/bin/)?synod ([^|;>&]*)", line) for line in lines]
    return [match[1].split() for match in found if match is not None]


@in_one_test("document", DOCUMENTS)
def test_every_command_exists(document: Path) -> None:
    """Each `synod COMMAND` that a page shows in a terminal is one, with all of the options."""
    for words in commands_in(document.read_text()):
        command: click.Command = app
        while isinstance(command, click.Group):
            if command.invoke_without_command and (not words or words[0].startswith("-")):
                break
            command = command.commands[words.pop(0)]
        known = {name for parameter in command.params for name in parameter.opts}
        given = words[: words.index("--")] if "--" in words else words
        assert {word for word in given if word.startswith("-")} <= known, command.name


def test_no_page_installs_synod_from_pypi() -> None:
    """It is not there, as the README says: after `pip uninstall synod` the machine would be left without it."""
    assert "not on PyPI yet" in README
    for document in DOCUMENTS:
        assert not re.findall(r"pip\s+install\s+synod(?:-cell)?[`\s]", document.read_text()), document.name


def test_examples_for_several_machines_use_a_login() -> None:
    """A cell beyond loopback has TLS and asks for a login, so its addresses alone do not get a program in."""
    for document in DOCUMENTS:
        assert not re.findall(r"SYNOD_CELL=(?!127\.)[\w.-]+:\d+", document.read_text()), document.name


def test_examples_ask_for_session_timeouts_that_a_cell_grants() -> None:
    """A cell raises a shorter timeout to its minimum, so a hand-over would take longer than the page says."""
    [minimum] = [int(row[1].strip("`")) for row in rows(reference("config"), "keys") if "timeout_ms_min" in row[0]]
    for document in ROOT.glob("docs/guide/*.md"):
        for asked in re.findall(r"session_timeout_ms ?= ?([\d_]+)", document.read_text()):
            assert int(asked) >= minimum, document.name


def test_examples_keep_out_of_the_records_of_jobs() -> None:
    """A pasted `synod rm -r /jobs` would let every migration run again, and the live page shows a queue there as jobs."""
    for document in DOCUMENTS:
        assert not re.findall(r'(?:synod (?:create|set|rm)(?: -\w+)* |Queue\(cell, ")/jobs\b', document.read_text())


def test_the_example_of_create_works_in_a_new_cell(hosts: str) -> None:
    """The example of `synod rm` then deletes what it has made."""
    empty(hosts)
    for name in ("create", "rm"):
        [example] = re.findall(rf"^    synod ({name} .*)$", _reference.commands(), flags=re.MULTILINE)
        assert not app([*example.split(), "--cell", hosts], standalone_mode=False)
    with synod.BlockingCell(hosts) as cell:
        assert cell.children("/") == ["zookeeper"]


def test_every_fault_of_torment_is_in_its_document() -> None:
    """The table of docs/TORMENT.md is the code's."""
    text = (ROOT / "docs" / "TORMENT.md").read_text()
    assert dict(re.findall(r"^\| `([\w-]+)` \| (.*) \|$", text, flags=re.MULTILINE)) == dict(FAULTS)


def test_the_readme_begins_with_two_commands() -> None:
    """A fresh machine: what to install, what runs the main job, what passes the tests."""
    first = README[: README.index("```sh")]
    assert "apt-get install python3 " in first
    assert len(first.splitlines()) < 12
    assert [line.split("#")[0].strip() for line in blocks("sh")[0].splitlines()] == ["make demo", "make test"]


def test_the_example_of_the_readme_prints_what_it_says(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The block with connect, pasted, against a cell that is really there."""
    [example] = [block for block in blocks("python") if "synod.connect" in block]
    empty(hosts)
    exec(at(hosts, example), {})
    assert capsys.readouterr().out.splitlines() == ["True", "b'v2'"]


def test_the_service_of_the_readme_can_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new user pastes it into a file of its own, without a cell; `synod run` starts it."""
    monkeypatch.delenv("SYNOD_CELL", raising=False)
    [example] = [block for block in blocks("python") if "synod.Service(" in block]
    exec(example, {"__name__": "shop"})


def test_every_policy_is_explained() -> None:
    """The guide has the names that a user may write."""
    text = (ROOT / "docs" / "guide" / "requests.md").read_text()
    assert {row[0].strip("`") for row in rows(text, "policies")} == set(POLICY_NAMES)


# -- the reference -----------------------------------------------------------------------------------------------------


def reference(name: str) -> str:
    return (ROOT / "docs" / "reference" / f"{name}.md").read_text()


def rows(text: str, name: str) -> list[list[str]]:
    """The cells of a marked table, without its head."""
    block = text.split(f"<!-- table: {name} -->\n")[1].split("\n\n")[0]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in block.splitlines()[2:]]


def test_the_list_of_commands_is_that_of_the_code() -> None:
    """Every command, argument, option and default, as `--help` explains it."""
    page = reference("cli")
    assert _reference.replaced(page) == page, "run: python -m synod.tools.cli._reference docs/reference/cli.md"


def test_the_reference_says_that_run_makes_a_cell_of_its_own() -> None:
    """Other commands fall back to the cell of `synod up`. `synod run` does not, so its `--cell` is not the shared one."""
    section = _reference.commands().partition("### `synod run ")[2].partition("###")[0]
    assert re.search(r"^\| `--cell HOSTS` \| .* a new one ", section, flags=re.MULTILINE)


def test_the_reference_leaves_out_hidden_commands() -> None:
    """The page promises that its commands are stable, and `synod instance` is only for `synod run`."""
    assert "synod instance" not in _reference.commands()


def test_help_cuts_off_no_summary() -> None:
    """On a terminal of 80 columns, each list of commands shows the first sentence of each in full."""
    for group in (app, *(command for command in app.commands.values() if isinstance(command, click.Group))):
        listed = group.get_help(click.Context(group, terminal_width=78)).partition("Commands:")[2]
        assert "..." not in listed


def test_defaults_are_shown_as_a_user_would_type_them() -> None:
    """An empty default is left out, and a large number has no exponent."""
    assert not re.findall(r"default `(?:|[\d.]+e[+-]\d+)`", _reference.commands())


def test_each_command_that_accepts_json_has_a_row_of_keys() -> None:
    """A row may name several commands of a group, as in `member list`, `promote`, `remove`."""
    listed = set()
    for cell in re.findall(r"^\| (`.*?) \|", reference("cli").partition("\n## JSON\n")[2], flags=re.MULTILINE):
        names = [name.partition(" --")[0] for name in re.findall(r"`(.*?)`", cell)]
        group = names[0].rpartition(" ")[0]
        listed |= {name if " " in name or not group else f"{group} {name}" for name in names}
    sections = _reference.commands().split("### `synod ")[1:]
    assert listed == {re.match(r"[a-z -]+", section)[0].strip() for section in sections if "`--json`" in section}


def test_the_keys_of_json_are_those_of_the_commands(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The page names every key that the commands about znodes print, and those of `status`."""
    empty(hosts)
    keys = {row[1]: row[2] for line in reference("cli").splitlines() if len(row := line.split("|")) == 4}
    for words in (["create", "/a"], ["set", "/a", "b"], ["get", "/a"], ["ls"], ["rm", "/a"], ["jobs"], ["status"]):
        with pytest.raises(SystemExit) if words == ["status"] else contextlib.nullcontext():
            app([*words, "--json", "--cell", hosts], standalone_mode=False)
        [told] = [about for names, about in keys.items() if f"`{words[0]}`" in names and "`--" not in names]
        assert set(json.loads(capsys.readouterr().out)) <= set(re.findall(r"`(\w+)`", told)), words


def test_the_table_of_config_keys_is_that_of_the_code() -> None:
    """Every key with a default, in the order of `synod serve --keys`, with its default and the bounds of a number."""
    table = rows(reference("config"), "keys")
    known = config_keys()
    assert [row[0] for row in table] == [f"`{key}`" for key in known]
    for (_, default, value, _), (expected, bounds) in zip(table, known.values(), strict=True):
        assert default == f"`{json.dumps(expected)}`"
        assert value == bounds or not bounds[0].isdigit()


def test_the_example_of_a_config_can_be_used(tmp_path: Path) -> None:
    """A replica would start with it."""
    [example, *_] = blocks("toml", reference("config"))
    (tmp_path / "replica-1.toml").write_text(example.replace('"..."', f'"{32 * "a"}"'))
    assert [member.id for member in load_config(str(tmp_path / "replica-1.toml")).peers] == [1, 2, 3]


def test_every_field_of_the_status_is_explained() -> None:
    """The first column names the fields that `/status` has, and no others."""
    assert {name for row in rows(reference("http"), "status") for name in re.findall(r"`(\w+)`", row[0])} == set(STATUS)


def errors_below(kind: type[Exception]) -> Iterator[type[Exception]]:
    """The subclasses that a user's program may meet; the commands and the simulator have some of their own."""
    for error in kind.__subclasses__():
        if re.match(r"synod\.(base|client|framework\.(balance|service|settings|stores))\b", error.__module__):
            yield error
            yield from errors_below(error)


def test_every_error_is_explained() -> None:
    """The guide names each class, and says of those in its tables whether the operation was applied, as the class does."""
    text = (ROOT / "docs" / "guide" / "errors.md").read_text()
    known = {error.__name__: error for error in errors_below(synod.SynodError) if error.__name__[0] != "_"}
    mentioned = re.compile(r"`(?:synod\.|base\.|balance\.)?([A-Z]\w+)`")
    assert set(known) <= set(mentioned.findall(text))
    for table in ("refused", "unanswered", "services"):
        for errors, applied, *_ in rows(text, table):
            side = synod.OutcomeUnknown if applied.startswith("unknown") else synod.NotApplied
            assert all(issubclass(known[name], side) for name in mentioned.findall(errors)), errors
