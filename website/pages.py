"""The generated reference in docs/, and the input of the site: the manual, the examples, and the files that they link to.

The site has the same reference, except that its API pages show the whole docstrings.
"""

import functools
import os
import re
from pathlib import Path

from . import api, commands, signatures, tables

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
INTERNALS = DOCS / "internals"
EXAMPLES = ROOT / "examples"
DIFFERENCES = ROOT / "tests" / "interop" / "README.md"
BENCHMARKS = ROOT / "bench" / "README.md"
MARK = "<!-- `make reference` generates the rest of this page from the code. -->\n"

_CODE_OR_LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\(([^)#:\s]+)(#[^)\s]*)?\)", re.DOTALL)


@functools.cache
def generated() -> dict[Path, str]:
    """Return the generated text of each page. It follows the page's introduction, if docs/ has one."""
    texts = {
        "cli": commands.commands(),
        "configuration": tables.config(),
        "errors": f"{tables.errors()}\n{tables.findings()}",
        "metrics": tables.metrics(),
        "api": api.contents(),
        **{f"api/{name}": api.page(name) for name in api.PAGES},
    }
    return {DOCS / "reference" / f"{name}.md": text for name, text in texts.items()}


def written(page: Path) -> str:
    """Return the part of a page that is not generated."""
    text = page.read_text(encoding="utf-8").partition(MARK)[0].rstrip() if page.exists() else ""
    return text and f"{text}\n"


def full_text(page: Path) -> str:
    """Return the written and the generated text of a page, for the site."""
    return "\n".join(filter(None, [written(page), generated().get(page)]))


def reference() -> dict[Path, str]:
    """Return what each page with generated text must contain in the repository."""
    texts = generated() | {DOCS / "reference" / "api" / f"{name}.md": signatures.page(name) for name in api.PAGES}
    return {page: "\n".join(filter(None, [written(page), MARK, text])) for page, text in texts.items()}


def write_reference() -> None:
    """Update the generated text in docs/, and delete the API pages that api.toml no longer lists."""
    texts = reference()
    for stale in set(DOCS.glob("reference/api/*.md")) - set(texts):
        stale.unlink()
    for page, text in texts.items():
        page.parent.mkdir(exist_ok=True)
        page.write_text(text, encoding="utf-8")


def site_files() -> dict[Path, Path]:
    """Return the pages, images and data files of the site: the path on the site for each file of the repository."""
    manual = {path for path in DOCS.rglob("[!.]*") if path.is_file() and not path.is_relative_to(INTERNALS)}
    files = {path: path.relative_to(DOCS) for path in manual | set(generated())}
    readmes = (EXAMPLES / "README.md", *EXAMPLES.glob("*/README.md"), DIFFERENCES, BENCHMARKS)
    return files | {path: path.relative_to(ROOT) for path in readmes}


def stage(directory: Path) -> None:
    """Write the site's input. Unchanged files are left alone, so that a preview rebuilds only what was edited."""
    contents = {directory / path: data for path, data in _site_contents().items()}
    for stale in {path for path in directory.rglob("*") if path.is_file()} - set(contents):
        stale.unlink()
    for target, data in contents.items():
        if not target.exists() or target.read_bytes() != data:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)


def _site_contents() -> dict[Path, bytes]:
    """Return the site's files, and a listing of each other file of the repository that a page links to."""
    files = site_files()
    contents: dict[Path, bytes] = {}

    def relink(page: Path, link: re.Match[str]) -> str:
        if link[1] is None:
            return link[0]
        target = (page.parent / link[1]).resolve()
        if target in files:
            place, anchor = files[target], link[2] or ""
        else:
            place, anchor = Path("files", f"{target.relative_to(ROOT)}.md"), ""
            contents[place] = _listing(target).encode()
        return f"]({os.path.relpath(place, files[page].parent)}{anchor})"

    for source, place in files.items():
        if source.suffix == ".md":
            contents[place] = _CODE_OR_LINK.sub(functools.partial(relink, source), full_text(source)).encode()
        else:
            contents[place] = source.read_bytes()
    return contents


def _listing(file: Path) -> str:
    """Return a page that shows a file as it is. Its fence is longer than any fence in the file."""
    head = "---\nhide: [navigation, toc]\nsearch: {exclude: true}\n---\n"
    text = file.read_text(encoding="utf-8")
    return f"{head}\n# `{file.relative_to(ROOT)}`\n\n`````{file.suffix[1:]}\n{text.rstrip()}\n`````\n"
