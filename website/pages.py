"""The generated reference in docs/, and the input of the site: docs/ without the contributors' pages.

The site has the same reference, except that its API pages show the whole docstrings.
"""

from __future__ import annotations

import functools
import re
from pathlib import Path

from . import api, commands, signatures, tables

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
INTERNALS = DOCS / "internals"
MARK = "<!-- `make reference` generates the rest of this page from the code. -->\n"

_CODE_OR_LINK = re.compile(r"```.*?```|`[^`\n]*`|(?<!!)\[([^\[\]]+)\]\(([^)#:\s]+)(?:#[^)\s]*)?\)", re.DOTALL)


@functools.cache
def generated() -> dict[Path, str]:
    """Return the generated text of each page. It follows the page's introduction, if docs/ has one."""
    texts = {
        "cli": commands.commands(),
        "configuration": tables.config(),
        "errors": tables.errors(),
        "findings": tables.findings(),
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


def site_files() -> set[Path]:
    """Return the pages, images and data files of the site, as paths in docs/."""
    return {path for path in DOCS.rglob("[!.]*") if path.is_file() and _is_on_site(path)} | set(generated())


def stage(directory: Path) -> None:
    """Write the site's input. Unchanged files are left alone, so that a preview rebuilds only what was edited."""
    sources = {directory / path.relative_to(DOCS): path for path in site_files()}
    for stale in {path for path in directory.rglob("*") if path.is_file()} - set(sources):
        stale.unlink()
    for target, source in sources.items():
        data = _for_site(source).encode() if source.suffix == ".md" else source.read_bytes()
        if not target.exists() or target.read_bytes() != data:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)


def _is_on_site(path: Path) -> bool:
    return path.is_relative_to(DOCS) and not path.is_relative_to(INTERNALS)


def _for_site(page: Path) -> str:
    """Replace each link to a file that only the repository has by the path of that file."""

    def replace(link: re.Match[str]) -> str:
        if link[2] is None or _is_on_site(target := (page.parent / link[2]).resolve()):
            return link[0]
        path = target.relative_to(ROOT).as_posix()
        return f"`{path}`" if path.endswith(link[1].strip("`/")) else f"{link[1]} (`{path}`)"

    return _CODE_OR_LINK.sub(replace, full_text(page))
