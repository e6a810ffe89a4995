"""Checks the links of the built site, whose pages and anchors can differ from those in the repository."""

from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class _Page(HTMLParser):
    """The anchors of one HTML page, and the targets of its links, images, scripts and style sheets."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.targets: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:  # noqa: ARG002 -- the base class names it
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.targets.update(value for name, value in attrs if value and name in ("href", "src"))


def dead_links(site: Path) -> list[str]:
    """Return a line for each link that leads to no file of the site, or to no anchor there. Other hosts are not asked."""
    site = site.resolve()
    files = {path for path in site.rglob("*") if path.is_file()}
    pages = {path: _Page(path) for path in sorted(files) if path.suffix == ".html"}
    if not pages:
        return [f"{site} has no pages"]
    dead = []
    for path, page in pages.items():
        for target in sorted(page.targets):
            url = urlsplit(target)
            if url.scheme or url.netloc:
                continue
            base = site if url.path.startswith("/") else path.parent
            file = (base / unquote(url.path).lstrip("/")).resolve() if url.path else path
            if file not in files:
                file /= "index.html"
            if file not in files:
                dead.append(f"{path.relative_to(site)}: {target} is not on the site")
            elif url.fragment and file in pages and unquote(url.fragment) not in pages[file].anchors:
                dead.append(f"{path.relative_to(site)}: {target} has no such anchor")
    return dead
