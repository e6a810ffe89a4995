"""The documentation site is complete: readers can reach every page, and look up every public name."""

import importlib
import inspect
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from website import __main__ as command
from website import api, signatures
from website.pages import reference, site_files, stage

import synod
from _docs import DOCS, ROOT

MEMBERS = api.members()
PUBLIC_MODULES = ["synod", "synod.client", "synod.django"]
PUBLIC_MODULES += [f"synod.{file.stem}" for file in sorted(Path(synod.__file__).parent.glob("[!_]*.py"))]


def pages_in(entries: list) -> Iterator[str]:
    for entry in entries:
        if isinstance(entry, str):
            yield entry
        else:
            [value] = entry.values()
            yield from pages_in([value] if isinstance(value, str) else value)


def resolve(path: str) -> object:
    """The object that a dotted path names."""
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError:
        parent, _, name = path.rpartition(".")
        return getattr(resolve(parent), name)


def test_every_page_is_in_the_navigation() -> None:
    navigation = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]["nav"]
    assert sorted(pages_in(navigation)) == sorted(str(page) for page in site_files().values() if page.suffix == ".md")


@pytest.mark.slow
def test_the_reference_in_the_repository_is_current() -> None:
    """Readers without the site see the API, the commands and the tables of today's code."""
    texts = reference()
    pages = sorted({*texts, *DOCS.glob("reference/api/*.md")})
    stale = [page.name for page in pages if not page.exists() or page.read_text() != texts.get(page)]
    assert not stale, "run `make reference` (or `python -m website reference`), and commit the result"


@pytest.mark.slow
def test_the_api_page_explains_each_argument_of_a_distributed_system() -> None:
    """Readers without the site need no `help()` for them, or to learn that `None` deletes a key."""
    text = signatures.page("distributed-system")
    for name in inspect.signature(synod.DistributedSystem).parameters:
        assert f"\n- `{name}`: " in text
    assert "`None` to delete the key" in text


def test_the_site_has_the_reference_the_examples_and_the_linked_files(tmp_path: Path) -> None:
    (tmp_path / "removed.md").touch()
    stage(tmp_path)
    assert not {"removed.md", "internals"} & {path.name for path in tmp_path.iterdir()}
    text = "".join(page.read_text() for page in tmp_path.rglob("*.md"))
    assert sorted(re.findall(r"^::: (\S+)", text, flags=re.MULTILINE)) == sorted(MEMBERS)
    assert "](examples/auction/README.md)" in (tmp_path / "index.md").read_text()
    auction = (tmp_path / "examples" / "auction" / "README.md").read_text()
    assert "](../../images/auction.png)" in auction
    assert "](../../files/examples/auction/auction.py.md)" in auction
    listing = (tmp_path / "files" / "examples" / "auction" / "auction.py.md").read_text()
    assert (ROOT / "examples" / "auction" / "auction.py").read_text() in listing
    assert "`synod_requests_total`" in (tmp_path / "reference" / "metrics.md").read_text()


@pytest.mark.parametrize(
    ("link", "problem"),
    [
        ('<a href="../index.html#%E9%94%81">', None),
        ('<a href="#here"><a href=".."><a href="/index.html"><a href="https://example.com/gone">', None),
        ('<a href="gone.html">', "gone.html is not on the site"),
        ('<img src="../gone.png">', "../gone.png is not on the site"),
        ('<a href="../../README.md">', "../../README.md is not on the site"),
        ('<a href="../index.html#here">', "../index.html#here has no such anchor"),
        ('<a href="#gone">', "#gone has no such anchor"),
    ],
)
def test_a_dead_link_fails_the_build(
    link: str, problem: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A file that exists only outside of the site does not count."""
    site = tmp_path / "site"
    (site / "guide").mkdir(parents=True)
    (tmp_path / "README.md").touch()
    (site / "index.html").write_text('<h2 id="锁">')
    (site / "guide" / "locks.html").write_text(f'<h2 id="here">{link}')
    monkeypatch.setattr(command, "SITE", site)
    monkeypatch.setattr(command, "run_zensical", lambda: 0)
    monkeypatch.setattr("sys.argv", ["website", "build"])
    expected = (1, f"dead link in guide/locks.html: {problem}\n") if problem else (0, "")
    assert (command.main(), capsys.readouterr().err) == expected


def test_every_page_of_the_manual_is_linked_from_the_index() -> None:
    """In the repository there is no navigation, so the index takes its place."""
    linked = set(re.findall(r"\]\(([^)#]+)", (DOCS / "index.md").read_text()))
    folders = ("start", "concepts", "guide", "operations", "reference")
    assert {str(page.relative_to(DOCS)) for folder in folders for page in (DOCS / folder).glob("*.md")} <= linked


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_a_public_module_exports_only_what_the_api_pages_show(module: str) -> None:
    """A second name for a documented object, such as an alias after a rename, counts as undocumented."""
    shown = {(path.rpartition(".")[2], id(resolve(path))) for path in MEMBERS}
    exports = {name: resolve(f"{module}.{name}") for name in importlib.import_module(module).__all__}
    assert [name for name, found in exports.items() if (name, id(found)) not in shown] == []


def test_every_name_that_the_manual_imports_is_on_an_api_page() -> None:
    wanted = set()
    for folder in ("start", "concepts", "guide"):
        for page in (DOCS / folder).glob("*.md"):
            for module, names in re.findall(
                r"^from (synod[\w.]*) import ([\w, ]+)", page.read_text(), flags=re.MULTILINE
            ):
                wanted |= {f"{module}.{name.split()[0]}" for name in names.split(",")}
    documented = [resolve(path) for path in MEMBERS]
    objects = {path: resolve(path) for path in wanted}
    missing = [path for path, found in objects.items() if not inspect.ismodule(found) and found not in documented]
    assert sorted(missing) == []


def test_every_listed_member_exists_and_is_documented() -> None:
    """mkdocstrings silently leaves out a member that is misspelled or has no docstring."""
    faults = []
    for path, listed in MEMBERS.items():
        owner = resolve(path)
        if (inspect.isclass(owner) or inspect.isfunction(owner)) and not inspect.getdoc(owner):
            faults.append(path)
        if not inspect.isclass(owner):
            continue
        for name in listed:
            member = getattr(owner, name, None)
            if inspect.isfunction(member) or isinstance(member, property):
                known = bool(inspect.getdoc(member))
            else:  # an attribute, which may only be assigned in `__init__`
                bases = [base for base in owner.__mro__ if base.__module__.startswith("synod")]
                known = hasattr(owner, name) or any(
                    re.search(rf"\b{name}\b", inspect.getsource(base)) for base in bases
                )
            if not known:
                faults.append(f"{path}.{name}")
    assert faults == []
