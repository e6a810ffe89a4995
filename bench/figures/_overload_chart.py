"""Draws the results of `_overload` as SVG: a plot for each workload, with linear scales that start at zero."""

from typing import Final

from bench._overload_load import PATIENCE_S
from bench._report import two_digits

from ._chart import COLUMN, GUTTER, MARGIN, STYLE, svg, text_at
from ._overload import LOADS, OURS, WORKLOADS, Workload
from ._results import Part

OVERLOAD_CHART: Final = "docs/images/overload.svg"
_ROW: Final = 270
_PLOT_HEIGHT: Final = 160
_PLOT_WIDTH: Final = COLUMN - 52

_LINES: Final = """polyline { fill: none; stroke-width: 2; stroke-linejoin: round; }
polyline.grid { stroke: var(--edge); stroke-width: 1; }
polyline.ours { stroke: var(--ours); stroke-width: 3; }
polyline.peer { stroke: var(--muted); stroke-dasharray: 5 4; }
circle.ours { fill: var(--ours); }
circle.peer { fill: var(--muted); }
.middle { text-anchor: middle; }
.end { text-anchor: end; }
"""


def overload_chart(part: Part) -> str:
    parts: list[str] = []
    for number, workload in enumerate(WORKLOADS):
        row, column = divmod(number, 2)
        parts += _plot(part, workload, MARGIN + column * (COLUMN + GUTTER), MARGIN + row * _ROW)
    note = f"Responses within {PATIENCE_S:g} s, as a share of the capacity. Higher is better."
    if part.conditions["is_smoke"]:
        note += " These figures come from a smoke test, and are not measurements."
    bottom = MARGIN + _ROW * len(WORKLOADS) // 2
    parts.append(text_at(MARGIN, bottom + 6, note, "note"))
    return svg("Responses in time against offered load", parts, bottom + MARGIN, STYLE + _LINES)


def _plot(part: Part, workload: Workload, left: int, top: int) -> list[str]:
    capacity = part.median(workload.case(workload.peer, 1), "offered")
    shares = {
        server: [part.median(workload.case(server, load)) / capacity for load in LOADS]
        for server in (OURS, workload.peer)
    }
    share_max = max(1.2, *map(max, shares.values()))

    def x(load: float) -> float:
        return left + 42 + _PLOT_WIDTH * load / max(LOADS)

    def y(share: float) -> float:
        return top + 48 + _PLOT_HEIGHT * (1 - share / share_max)

    parts = [
        text_at(left, top + 13, workload.title, "title"),
        text_at(left, top + 33, f"Capacity: {two_digits(capacity)} per second", "note"),
        text_at(x(max(LOADS) / 2), y(0) + 36, "Offered load, in multiples of the capacity", "note middle"),
        *(text_at(x(load), y(0) + 18, f"{load:g}", "note middle") for load in LOADS),
    ]
    for share in (0, 0.5, 1):
        parts.append(_line([(x(0), y(share)), (x(max(LOADS)), y(share))], "grid"))
        parts.append(text_at(x(0) - 6, y(share) + 4, f"{share:.0%}", "note end"))
    for server, kind, legend in ((OURS, "ours", left + 175), (workload.peer, "peer", left + 295)):
        points = [(x(load), y(share)) for load, share in zip(LOADS, shares[server], strict=True)]
        parts.append(_line(points, kind))
        parts += [f'<circle class="{kind}" cx="{cx:.1f}" cy="{cy:.1f}" r="3.5"/>' for cx, cy in points]
        parts.append(_line([(legend, top + 29), (legend + 23, top + 29)], kind))
        parts.append(text_at(legend + 29, top + 33, server, kind))
    return parts


def _line(points: list[tuple[float, float]], kind: str) -> str:
    coordinates = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline class="{kind}" points="{coordinates}"/>'
