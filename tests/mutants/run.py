"""Break the code on purpose, one mutant at a time, and check that its test fails. Exits with 1 if one survives or is broken."""

import argparse
import functools
import math
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from mutants.catalog import ROOT, DoesNotFitError, Mutant, load
from mutants.sample import sample
from mutants.verdicts import Run, Verdict, judge
from mutants.workspace import Workspace, fork, preload

SAMPLE_SIZE = 40
SAMPLE_S = 120
"""A sample starts no further test file after this time."""

BASELINE_S = 900
"""Time limit for the tests of one file without a mutant."""


def check(workspace: Workspace, mutants: Sequence[Mutant], timeout_s: float) -> Iterator[tuple[Verdict, str, Run]]:
    """Iterate over the verdict, its reason and the deciding run of each of the mutants, whose tests are in one file.

    This must not be a generator. Tests inherit the stack, and all code in one generator may release the same locks.
    """
    baseline_of = functools.cache(lambda *tests: workspace.run(tests, timeout_s=BASELINE_S))
    together = baseline_of(*sorted({mutant.test for mutant in mutants}))

    def check_one(mutant: Mutant) -> tuple[Verdict, str, Run]:
        baseline = together if together.code == 0 else baseline_of(mutant.test)
        if baseline.code != 0:
            return Verdict.BROKEN, f"its test fails without it: {baseline.summary}", baseline
        try:
            with workspace.mutated(mutant):
                run = workspace.run([mutant.test], timeout_s=timeout_s + 2 * baseline.seconds)
        except (DoesNotFitError, SyntaxError) as error:
            return Verdict.BROKEN, str(error), Run(None, "", 0)
        return *judge(run, raises=mutant.raises), run

    return map(check_one, mutants)


def work(groups: Sequence[Sequence[Mutant]], shared: Path, options: argparse.Namespace) -> int:
    """Check the groups that no other worker has taken. A worker takes a group by creating the file for its verdicts."""
    os.setsid()  # the main process passes Ctrl-C on, and a second signal would interrupt the cleanup
    deadline = time.monotonic() + (SAMPLE_S if options.sample else math.inf)
    workspace = Workspace(options.root, shared / str(os.getpid()))
    for number, group in enumerate(groups):
        path = shared / f"{number}.verdicts"
        try:
            path.touch(exist_ok=False)
        except FileExistsError:
            continue
        too_late = [(Verdict.SKIPPED, "the sample's time is up", Run(None, "", 0))] * len(group)
        results = check(workspace, group, options.timeout) if time.monotonic() < deadline else too_late
        verdicts = []
        for mutant, (verdict, reason, run) in zip(group, results, strict=True):
            details = "" if verdict is Verdict.KILLED else f"  {mutant.test}  {reason}"
            print(f"{verdict:8} {run.seconds:5.1f} s  {mutant.name}{details}\n", end="", flush=True)
            if options.logs:
                (options.logs / f"{mutant.name}.log").write_text(run.output)
            verdicts.append(verdict)
        path.write_text(" ".join(verdicts))
    return 0


def run_all(mutants: Sequence[Mutant], options: argparse.Namespace) -> Counter[str]:
    """Check mutants in parallel, and count their verdicts."""
    groups = defaultdict(list)
    for mutant in mutants:
        groups["sim" if mutant.test.startswith("sim ") else mutant.test.partition("::")[0]].append(mutant)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    shared = Path(tempfile.mkdtemp())  # a TemporaryDirectory would be removed when the first fork exits
    shared.chmod(0o711)  # tests run PostgreSQL as another user
    worker = functools.partial(work, list(groups.values()), shared, options)
    workers = {fork(worker) for _ in range(min(options.jobs, len(groups)))}
    try:
        while workers:
            workers.discard(os.wait()[0])
        return Counter(verdict for path in shared.glob("*.verdicts") for verdict in path.read_text().split())
    finally:
        for pid in workers:
            os.kill(pid, signal.SIGTERM)
            os.waitpid(pid, 0)
        shutil.rmtree(shared, ignore_errors=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=["*"], help="names of mutants, or patterns such as 'paxos-*'")
    parser.add_argument("--sample", action="store_true", help=f"run {SAMPLE_SIZE} mutants, mostly of changed files")
    parser.add_argument("--jobs", type=int, default=3, help="how many tests run at once")
    parser.add_argument("--timeout", type=float, default=240, help="seconds for a test, beyond twice its usual time")
    parser.add_argument("--logs", type=Path, help="a directory for the output of each mutant's test")
    parser.add_argument("--root", type=Path, default=ROOT, help="the repository")
    options = parser.parse_args()
    mutants = [mutant for mutant in load(options.root) if any(fnmatch(mutant.name, name) for name in options.names)]
    for name in options.names:
        if not any(fnmatch(mutant.name, name) for mutant in mutants):
            parser.error(f"no mutant in tests/mutants/*.toml matches {name!r}")
    if options.sample:
        mutants = sample(mutants, SAMPLE_SIZE, options.root)
    if options.logs:
        options.logs.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    preload()
    counts = run_all(mutants, options)
    totals = ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict)
    print(f"{len(mutants)} mutants: {totals} in {time.monotonic() - began:.0f} s, {sum(os.times()[:4]):.0f} CPU s")
    return 0 if counts[Verdict.KILLED] + counts[Verdict.SKIPPED] == len(mutants) else 1


if __name__ == "__main__":
    raise SystemExit(main())
