"""Draws the README's chart of synod and its peers, as SVG.

Every panel has a linear scale that starts at zero, and shows its peers whether synod wins or not. The image has its own
background, so it stays legible on a page whose theme differs from the system's.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple
from xml.sax.saxutils import escape

from bench._report import two_digits

WIDTH: Final = 860
MARGIN: Final = 24
GUTTER: Final = 36
COLUMN: Final = (WIDTH - 2 * MARGIN - GUTTER) // 2
LABEL: Final = 156
VALUE: Final = 62
"""Space for the figure behind the longest bar."""
HEAD: Final = 44
LINE: Final = 24
BAR: Final = 15

STYLE: Final = """
svg { --page: #fff; --edge: #d1d9e0; --ink: #1f2328; --muted: #59636e; --ours: #0b7a8c; --peer: #b4bdc7; }
@media (prefers-color-scheme: dark) {
  svg { --page: #0d1117; --edge: #3d444d; --ink: #f0f6fc; --muted: #9ea7b1; --ours: #39c5cf; --peer: #566270; }
}
text { font: 13px system-ui, -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif; fill: var(--ink); }
.page { fill: var(--page); stroke: var(--edge); }
.title { font-size: 15px; font-weight: 600; }
.note { font-size: 12px; fill: var(--muted); }
text.ours { font-weight: 600; }
rect.ours { fill: var(--ours); }
rect.peer { fill: var(--peer); }
"""


class Panel(NamedTuple):
    """One measurement.

    Attributes:
        title: what was measured.
        note: the unit, and whether more is better.
        bars: the figure of each system. Those of synod have a name that starts with `synod`.
    """

    title: str
    note: str
    bars: Mapping[str, float]


def chart(panels: Sequence[Panel], footnotes: Sequence[str]) -> str:
    """Draw the panels in two columns, with the footnotes below."""
    parts: list[str] = []
    top = MARGIN
    for first in range(0, len(panels), 2):
        pair = panels[first : first + 2]
        for column, panel in enumerate(pair):
            parts += _panel(panel, MARGIN + column * (COLUMN + GUTTER), top)
        top += HEAD + LINE * max(len(panel.bars) for panel in pair) + 18
    for note in footnotes:
        parts.append(text_at(MARGIN, top + 6, note, "note"))
        top += 17
    return svg("synod and its peers", parts, top + MARGIN - 12, STYLE)


def svg(title: str, parts: Sequence[str], height: int, style: str) -> str:
    """Put the elements of a chart on its background."""
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">\n'
        f"<title>{escape(title)}</title>\n<style>{style}</style>\n"
        f'<rect class="page" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8"/>\n'
        + "\n".join(parts)
        + "\n</svg>\n"
    )


def _panel(panel: Panel, left: int, top: int) -> list[str]:
    parts = [text_at(left, top + 13, panel.title, "title"), text_at(left, top + 31, panel.note, "note")]
    scale = (COLUMN - LABEL - VALUE) / max(panel.bars.values())
    for number, (name, value) in enumerate(panel.bars.items()):
        kind = "ours" if name.startswith("synod") else "peer"
        y, width = top + HEAD + LINE * number, max(1.0, scale * value)
        parts += [
            text_at(left, y + 12, name, kind),
            f'<rect class="{kind}" x="{left + LABEL}" y="{y}" width="{width:.1f}" height="{BAR}" rx="2"/>',
            text_at(left + LABEL + width + 6, y + 12, two_digits(value), kind),
        ]
    return parts


def text_at(x: float, y: float, text: str, kind: str) -> str:
    return f'<text class="{kind}" x="{x:.0f}" y="{y:.0f}">{escape(text)}</text>'
