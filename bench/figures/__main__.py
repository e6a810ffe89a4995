"""The command `python -m bench.figures`."""

import argparse
import sys
from pathlib import Path

from synod.tools.torment import why_no_namespaces

from . import __doc__ as description
from ._pages import publish
from ._parts import ANY_BUILD, PARTS, is_compiled, measure, measure_isolated
from ._results import RESULTS


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.figures", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser(
        "render", help="rewrite the pages, the charts and the costs of `synod plan` from the stored results"
    )
    measuring = commands.add_parser("measure", help="measure all parts, or some")
    measuring.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    measuring.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    measuring.add_argument("--results", type=Path, default=RESULTS, help="another directory for the results")
    measuring.add_argument(
        "--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s"
    )
    measuring.add_argument("--here", action="store_true", help="in this process and its network, which needs no root")
    options = parser.parse_args()
    if options.command == "render":
        publish()
        return
    parts = options.parts or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)!r}; choose from {', '.join(PARTS)}")
    if not (options.smoke or is_compiled() or set(parts) <= ANY_BUILD):
        parser.error("the figures are for the compiled build: use `make figures`, or .venv-compiled/bin/python")
    if options.here:
        for part in parts:
            measure(part, results=options.results, data=options.data, is_smoke=options.smoke)
        return
    if reason := why_no_namespaces():
        parser.error(f"cannot create network namespaces: {reason}")
    flags = [f"--results={options.results}", *["--smoke"] * options.smoke]
    if failed := [part for part in parts if not measure_isolated(part, flags, options.data)]:
        sys.exit(
            f"These parts failed, and keep their earlier results. Repeat them: make figures PARTS='{' '.join(failed)}'"
        )


if __name__ == "__main__":
    main()
