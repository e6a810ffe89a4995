"""The command `python -m bench`: measure the systems in turns, and print a table of medians and ratios."""

import argparse
import dataclasses
import gc
import json
import shutil
import sys
from pathlib import Path
from typing import Any, Final

from ._bench import COMPILED, ETCD, OURS, QUICK, SMOKE, SYNOD, ZOOKEEPER, Bench, Effort, python_of
from ._growth import Sizes, growth
from ._report import OVER_TLS, heading, machine, markdown
from ._rows import ROWS
from .peers import COMPILED_PYTHON, zookeeper_command

TLS_RUN: Final = (*OURS, ZOOKEEPER + OVER_TLS)
"""The systems that `--tls` compares."""

SMOKE_SIZES: Final = Sizes(
    znodes=(1_000, 10_000),
    sessions=(10, 100),
    watches=(0, 100),
    turns=1,
    steady_s=1.0,
    keys=(1_000,),
    memory_s=1.0,
    expiry_s=5.0,
)


def main() -> int:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="a short run of about three minutes")
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--rows", default="", help="only rows whose title contains this text, or one of several: A|B")
    parser.add_argument("--systems", default="", help="only systems whose name contains one of several texts: A,B")
    parser.add_argument("--faults", type=int, help="how many leaders to kill and to pause")
    parser.add_argument("--set", default="", help="change numbers of bench._bench.Effort: turns=3,measure_s=2")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--tls", action="store_true", help="compare synod with and without TLS, and ZooKeeper with TLS")
    parser.add_argument("--growth", action="store_true", help="only synod, as znodes, sessions, watches and keys grow")
    parser.add_argument(
        "--parts", default="", help="with --growth: some of cell,start,deploy,restart,backup,export,steady,expiry,sql"
    )
    parser.add_argument("--keys", type=int, nargs="+", help="with --growth: the sizes of the service")
    parser.add_argument("--json", type=Path, help="write the report to this file as well")
    options = parser.parse_args()
    if (options.parts or options.keys) and not options.growth:
        parser.error("--parts and --keys need --growth")
    gc.freeze()
    gc.disable()  # the generator creates no cycles, and pauses for collection would look like latency of the servers

    names = [name for name in systems() if any(part in name for part in options.systems.split(","))]
    if not names or (options.growth and not set(names) & set(OURS)):
        raise SystemExit(f"no installed system for this measurement has {options.systems!r} in its name")
    if options.tls:
        names = [one for name in names for one in (name, name + OVER_TLS) if one in TLS_RUN]
    if options.growth:
        document = measure_growth(names, options)
        if options.json:
            options.json.write_text(json.dumps(document, indent=1) + "\n")
        print(json.dumps(document, indent=1))
        return 0
    effort = adjusted(SMOKE if options.smoke else QUICK if options.quick else Effort(), options.set)
    if options.faults is not None:
        effort = dataclasses.replace(effort, faults=options.faults)
    wanted = options.rows.split("|")
    rows = [row for row in ROWS if any(part in row.title for part in wanted)][:: 4 if options.smoke else 1]
    document = Bench(names, effort, replicas=options.replicas).run(rows, only=wanted)
    if options.json:
        options.json.write_text(json.dumps(document, indent=1) + "\n")
    print(heading(document), end="\n\n")
    print(markdown(document))
    return 0


def measure_growth(names: list[str], options: argparse.Namespace) -> dict[str, Any]:
    """Measure the chosen parts of `--growth`: the curves of the cell, and the operations on a service."""
    from ._service_growth import PARTS, service_growth  # needs FastAPI, unlike the other measurements

    known = ("cell", *PARTS)
    parts = options.parts.split(",") if options.parts else known
    if unknown := [part for part in parts if part not in known]:
        raise SystemExit(f"--parts knows no {unknown[0]!r}; there are {', '.join(known)}")
    sizes = adjusted(SMOKE_SIZES if options.smoke else Sizes(), options.set)
    keys = options.keys or [size for size in sizes.keys if size <= sizes.largest]
    if any(size < 1 for size in keys):
        raise SystemExit("--keys must be positive")
    document = growth(names, sizes) if "cell" in parts else {"machine": machine()}
    name = next(name for name in names if name in OURS)
    gc.enable()  # unlike the load generator, asyncio creates cycles
    found = service_growth(
        python_of(name), dataclasses.replace(sizes, keys=tuple(keys)), [part for part in parts if part != "cell"]
    )
    return document | {"service": {"system": name, "parts": found}}


def adjusted[Settings: (Effort, Sizes)](settings: Settings, changes: str) -> Settings:
    """Return the settings with some numbers replaced: `name=number,name=number`."""
    pairs = [change.partition("=") for change in changes.split(",") if change]
    kinds = {field.name: type(getattr(settings, field.name)) for field in dataclasses.fields(settings)}
    unknown = [name for name, _, _ in pairs if kinds.get(name) not in (int, float)]
    if unknown:
        known = ", ".join(name for name, kind in kinds.items() if kind in (int, float))
        raise SystemExit(f"--set knows no {unknown[0]!r}; there are {known}")
    return dataclasses.replace(settings, **{name: kinds[name](value) for name, _, value in pairs})


def systems() -> list[str]:
    """Return the installed systems, synod first; print a note for each missing one."""
    present = {
        COMPILED: COMPILED_PYTHON.exists(),
        SYNOD: True,
        ZOOKEEPER: zookeeper_command() is not None,
        ETCD: shutil.which("etcd") is not None,
    }
    for name, here in present.items():
        if not here:
            advice = "`make compiled` makes it" if name == COMPILED else "it is not installed"
            print(f"{name} is not here: its column is missing; {advice}", file=sys.stderr)
    return [name for name, here in present.items() if here]


if __name__ == "__main__":
    sys.exit(main())
