"""Runs the measurement that the package describes, and prints a Markdown table."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from bench import loading
from bench.peers import SynodCell

from . import _shop

ROLES: Final = ("instance", "script")

type Used = dict[str, dict[str, float]]
"""What each role has reported."""


class Shop:
    """Runs commands against the state in one cell."""

    def __init__(self, hosts: str, directory: Path) -> None:
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
        self._environment["SYNOD_CELL"] = hosts
        self._directory = directory

    def _run(self, *words: str) -> str:
        done = subprocess.run(words, env=self._environment, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{' '.join(words)} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def state(self, *options: str) -> None:
        """Run `synod state`."""
        self._run(sys.executable, "-m", "synod", "state", "shop", *options)

    def fill(self, records: Iterable[tuple[str, dict[str, object]]]) -> None:
        """Import keys with their states."""
        with (path := self._directory / "records.jsonl").open("w") as file:
            file.writelines(json.dumps({"key": key, "state": state}) + "\n" for key, state in records)
        self.state("--import", str(path))

    def measure(self, pythons: Sequence[str], records: int, turns: int) -> dict[str, Used]:
        """Run each role with each interpreter, and return the lowest figures."""
        used: dict[str, Used] = {python: {role: {} for role in ROLES} for python in pythons}
        for python in [*pythons] * turns:
            for role, lowest in used[python].items():
                for name, value in json.loads(self._run(python, _shop.__file__, role, str(records))).items():
                    lowest[name] = min(value, lowest.get(name, value))
        return used


def markdown(empty: dict[str, Used], full: dict[str, Used], records: int) -> str:
    """Return a row for each interpreter."""
    lines = [
        "| Python | CPU time per record, µs | Bytes per record | Indexed query, ms | Script alone, s | Beside the large table, s |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for python, used in full.items():
        cpu_s, size = (
            (used["instance"][name] - empty[python]["instance"][name]) / records for name in ("cpu_s", "bytes")
        )
        lines.append(
            f"| {python} | {cpu_s * 1e6:.0f} | {size:.0f} | {used['instance']['query_s'] * 1e3:.2f} "
            f"| {empty[python]['script']['cpu_s']:.2f} | {used['script']['cpu_s']:.2f} |"
        )
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure without the large table, fill it, and measure again."""
    parser = argparse.ArgumentParser(description=loading.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=100_000, help="of the large table")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--python", action="append", help="an interpreter to measure; the default is this one")
    options = parser.parse_args(arguments)
    pythons, records = options.python or [sys.executable], options.records
    with tempfile.TemporaryDirectory() as name, SynodCell(Path(name) / "cell", 1) as cell:
        shop = Shop(cell.hosts, Path(name))
        shop.fill((f"/products/p{n}", {"sku": f"p{n}", "price": n}) for n in range(_shop.PRODUCTS))
        shop.state("--limit-keys", str(records + 1000), "--limit-bytes", "4G")
        empty = shop.measure(pythons, 0, options.turns)
        shop.fill((f"/orders/{number}", _shop.order(number)) for number in range(records))
        print(markdown(empty, shop.measure(pythons, records, options.turns), records))


if __name__ == "__main__":
    main()
