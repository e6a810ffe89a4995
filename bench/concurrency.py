"""A popular key, `process_request` and load balancing, each against its peers: `python -m bench.concurrency`.

Each part fails unless its writes pass an audit. A peer that is not installed is skipped with a note.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from . import _balancing, _popular_key, _requests
from ._proc import disk
from ._report import machine
from ._rounds import Effort

_PARTS: Final = {
    "key": (_popular_key.compare, Effort(turns=5, turn_s=0.9)),
    "requests": (_requests.compare, Effort(turns=5, turn_s=0.5, jvm_warm_s=20)),
    "balancing": (_balancing.compare, Effort(turns=5, turn_s=1.2)),
}
SMOKE: Final = Effort(turns=1, turn_s=0.05, jvm_warm_s=0.1)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.concurrency", description=__doc__.partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=list(_PARTS), help="the default is all")
    parser.add_argument("--turns", type=int, help="of each case; the default is 5")
    parser.add_argument("--seconds", type=float, help="measured time of a turn; the default depends on the part")
    parser.add_argument("--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s")
    options = parser.parse_args(arguments)
    for part in options.parts:
        compare, full = _PARTS[part]
        effort = SMOKE if options.smoke else full
        effort = effort._replace(turns=options.turns or effort.turns, turn_s=options.seconds or effort.turn_s)
        print(f"measuring: {part}", file=sys.stderr)
        with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=options.data) as name:
            directory = Path(name)
            directory.chmod(0o711)  # PostgreSQL may run as another user
            host = machine() | disk(directory)
            if tables := compare(directory, effort):
                print(
                    f"{tables}\nMeasured on {host['date']} in {effort.turns} turns of {effort.turn_s} s, with Python "
                    f"{host['python']}, {host['cores']} cores ({host['cpu']}) and {host['sync_us']:,} µs per disk sync.\n",
                    flush=True,
                )


if __name__ == "__main__":
    main()
