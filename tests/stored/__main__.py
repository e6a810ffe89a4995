"""Let a release write its sample of a subject, or let the working tree check a sample."""

import argparse
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:1] = [str(TESTS.parent), str(TESTS)]

from stored.archives import COMMITS, SAMPLES, SampleFailed, check_sample, write_sample  # noqa: E402 -- needs that path

parser = argparse.ArgumentParser("python tests/stored", description=__doc__)
parser.add_argument("action", choices=("write", "check"))
parser.add_argument("subject", help="a module in tests/stored/kinds")
parser.add_argument("versions", nargs="+", choices=COMMITS, metavar="version")
parser.add_argument(
    "--samples", type=Path, default=SAMPLES, help="a scratch folder for the samples, which may be replaced"
)
parser.add_argument(
    "--kind", action="append", default=[], help="only this class of the subject; needs --samples to write"
)
options = parser.parse_args()

is_scratch = options.samples.resolve() != SAMPLES
for version in options.versions:
    archive = options.samples / options.subject / f"{version}.tar.xz"
    try:
        if options.action == "write":
            if not is_scratch and (options.kind or archive.exists()):
                parser.error(f"{archive} is written once, with all of its kinds. Use --samples for a trial")
            write_sample(archive, options.kind)
        else:
            check_sample(archive, options.kind)
    except SampleFailed as failure:
        sys.exit(str(failure))
    print(f"{options.action} {archive}: done, {archive.stat().st_size:,} bytes")
