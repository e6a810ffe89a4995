"""The files in bench/results: one for each part, with its conditions and one line for each case, which has every turn's figures."""

import json
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final

from ._rounds import Result

RESULTS: Final = Path(__file__).parents[1] / "results"


def store(path: Path, result: Result, conditions: Mapping[str, Any]) -> None:
    """Write the result of a part, unless one of its turns has no figures."""
    if stalled := [case for case, turns in result.turns.items() if not all(turns)]:
        raise RuntimeError(f"no write was acknowledged in a turn of {stalled}")
    cases = {
        case: {figure: [float(f"{turn[figure]:.4g}") for turn in turns] for figure in turns[0]}
        for case, turns in result.turns.items()
    }

    def lines(fields: Mapping[str, Any], indent: str) -> str:
        return ",\n".join(f"{indent}{json.dumps(name)}: {json.dumps(value)}" for name, value in fields.items())

    head = {**conditions, "versions": result.versions, "failed_writes": result.failed_writes}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'{{\n{lines(head, " ")},\n "cases": {{\n{lines(cases, "  ")}\n }}\n}}\n')


class Part:
    """The stored result of a part."""

    def __init__(self, path: Path) -> None:
        self.conditions: dict[str, Any] = json.loads(path.read_text())
        self.cases: dict[str, dict[str, list[float]]] = self.conditions.pop("cases")

    def median(self, case: str, figure: str = "rate") -> float:
        return median(self.cases[case][figure])

    def ratio(self, case: str, base: str, figure: str = "rate") -> float:
        """Return the median of the ratios within each round."""
        return median(a / b for a, b in zip(self.cases[case][figure], self.cases[base][figure], strict=True))


def release(parts: Mapping[str, Part]) -> str:
    """Return the release of synod that was measured. If the parts differ, follow each release with the names of its parts."""
    names: dict[str, list[str]] = {}
    for name, part in parts.items():
        names.setdefault(part.conditions["versions"]["synod"], []).append(name)
    if len(names) == 1:
        return next(iter(names))
    return ", ".join(f"{version} ({', '.join(names[version])})" for version in sorted(names))


def load(directory: Path = RESULTS) -> dict[str, Part]:
    return {path.stem: Part(path) for path in sorted(directory.glob("*.json"))}
