"""The API pages: api.toml as directives for mkdocstrings, which renders the docstrings."""

import json
import tomllib
from pathlib import Path

from .markup import code, document

_LISTED = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
PAGES = _LISTED["pages"]
WITHOUT_CONSTRUCTOR = _LISTED["without_constructor"]
WITH_ARGUMENTS = _LISTED["with_arguments"]


def members() -> dict[str, list[str]]:
    """Return every documented name with its documented members."""
    return {path: shown for name in PAGES for names in sections(name).values() for path, shown in names.items()}


def contents() -> str:
    """Return the list of the API pages, with the names on each."""
    blocks = ["## All names"]
    for name, listed in PAGES.items():
        names = (path.removeprefix("synod.") for section in sections(name).values() for path in section)
        blocks.append(f"**[{listed['title']}](api/{name}.md):** {code(names)}")
    return document(blocks)


def page(name: str) -> str:
    """Return one API page."""
    blocks = [f"# {PAGES[name]['title']}", PAGES[name]["introduction"]]
    for title, names in sections(name).items():
        blocks.append(title and f"## {title}")
        for path, shown in names.items():
            options = {
                "members": shown,
                "heading_level": 3 if title else 2,
                "merge_init_into_class": path not in WITHOUT_CONSTRUCTOR,
            }
            blocks.append(f"::: {path}\n    options: {json.dumps(options)}")
    return document(blocks)


def sections(name: str) -> dict[str, dict[str, list[str]]]:
    """Return the names of a page with their members, by the title of their section."""
    return {"": PAGES[name].get("names", {}), **PAGES[name].get("sections", {})}
