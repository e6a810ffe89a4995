"""Scenarios for programs with `join=True` on three machines: a script, because it enters network namespaces.

Its arguments are an empty directory, and either `read` or faults such as `pause:b`. `test_system_faults.py` runs it.
"""

import asyncio
import os
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from bench._join_machines import Cluster, cluster_of, until
from bench._proc import descendants

from _docs import example, page

NAMES = "abc"
KILLED = "killed"
"""The line that this script adds to the output of a program that it has killed."""

COUNTS_PAST_A_SESSION = 13
"""The program sleeps for a second after each count, so these counts take longer than a session of 10 s."""

READER = """
import time
import synod

with synod.DistributedSystem(["a", "b", "c"], join=True) as system:
    print(system.read("visits", default=0, timeout=100))
    while True:
        if all(node.state == "stopped" for node in system.nodes):
            print("cut off")
            print(system.read("visits", timeout=100))
        time.sleep(0.1)
"""


def counts_in(lines: Sequence[str]) -> list[int]:
    return [int(line) for line in lines if line.isdigit()]


def audit(outputs: Sequence[Sequence[str]]) -> None:
    """Check that no increment was lost or doubled, given the lines that each machine has printed.

    An unknown outcome or a kill explains one missing count, which lies between that machine's previous and next counts.
    """
    printed = Counter(count for lines in outputs for count in counts_in(lines))
    assert max(printed.values()) == 1, f"the count {printed.most_common(1)[0][0]} was printed twice"
    doubts: list[range] = []
    for lines in outputs:
        previous, unknown = 0, 0
        for line in lines:
            if line.isdigit():
                assert int(line) > previous, f"the count {line} was printed after {previous}"
                doubts += [range(previous + 1, int(line))] * unknown
                previous, unknown = int(line), 0
            elif line.startswith(("perhaps counted:", KILLED)):
                unknown += 1
    settled = min(counts_in(lines)[-1] for lines in outputs)  # a higher count may be about to be printed
    for missing in sorted(set(range(1, settled)) - set(printed)):
        explanations = [doubt for doubt in doubts if missing in doubt]
        assert explanations, f"the count {missing} was never printed"
        doubts.remove(min(explanations, key=lambda doubt: doubt.stop))


class Programs:
    """One program on each machine, and the faults of those machines."""

    def __init__(self, cluster: Cluster, sources: dict[str, str]) -> None:
        self.cluster = cluster
        for name, source in sources.items():
            (cluster[name].directory / "visits.py").write_text(source)
            self._start(name)

    def _output(self, name: str) -> Path:
        return self.cluster[name].directory / "output"

    def _start(self, name: str) -> None:
        machine, variables = self.cluster[name], {"SYNOD_SECRET": self.cluster.secret}
        machine.process = machine.launch(["visits.py"], variables, self._output(name), program=[sys.executable, "-u"])

    def lines(self, name: str) -> list[str]:
        return self._output(name).read_text().split("\n")[:-1]

    async def wait_for_counts(self, names: str, number: int) -> None:
        """Wait until each of these programs has printed so many further counts."""

        def printed(name: str) -> int:
            assert self.cluster[name].process.poll() is None, f"the program on {name} has exited"
            return len(counts_in(self.lines(name)))

        goals = {name: printed(name) + number for name in names}
        await until(
            lambda: min(printed(name) - goal for name, goal in goals.items()) >= 0,
            f"{number} counts on {names}",
            every_s=0.1,
        )

    async def partition(self, name: str) -> None:
        before = len(self.lines(name))
        with self.cluster.cable_cut(name):
            await self.wait_for_counts(NAMES.replace(name, ""), COUNTS_PAST_A_SESSION)
            await until(lambda: not all(map(str.isdigit, self.lines(name)[before:])), f"an error on {name}")

    async def pause(self, name: str) -> None:
        program = self.cluster[name].process.pid
        pids = [program, *descendants(program)]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        await self.wait_for_counts(NAMES.replace(name, ""), COUNTS_PAST_A_SESSION)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    async def kill(self, name: str) -> None:
        self.cluster[name].kill()
        with self._output(name).open("a") as output:
            output.write(f"\n{KILLED}\n")
        await self.wait_for_counts(NAMES.replace(name, ""), 2)
        self._start(name)


async def count_through(programs: Programs, faults: Sequence[str]) -> None:
    for fault in faults:
        print(fault, flush=True)
        kind, name = fault.split(":")
        await {"partition": programs.partition, "pause": programs.pause, "kill": programs.kill}[kind](name)
        await programs.wait_for_counts(NAMES, 2)  # the first count may date from before the fault
    audit([programs.lines(name) for name in NAMES])
    print("no increment was lost or doubled")


async def read_through_partition(programs: Programs) -> None:
    with programs.cluster.cable_cut("a"):
        await until(lambda: programs.lines("a")[-1] == "cut off", "the start of the read")
        await programs.wait_for_counts("bc", 2)
        latest = counts_in(programs.lines("b"))[-1]
        position = len(programs.lines("a"))
    await until(lambda: programs.lines("a")[position:] or programs.cluster["a"].process.poll(), "the end of the read")
    assert programs.lines("a")[position:], "the read has failed"
    assert int(programs.lines("a")[position]) >= latest
    print("the read returned the latest value")


async def main(directory: Path, steps: list[str]) -> None:
    sources = dict.fromkeys(NAMES, example(page("start/distributed-system"), "system-machines"))
    if is_read := steps == ["read"]:
        sources["a"] = READER
    async with cluster_of(directory, NAMES) as cluster:
        programs = Programs(cluster, sources)
        try:
            await programs.wait_for_counts(NAMES, 1)
            await cluster.voters_are(NAMES)
            await (read_through_partition(programs) if is_read else count_through(programs, steps))
            for name in NAMES:
                assert "Traceback" not in (log := cluster[name].log.read_text()), log
        finally:
            for name in NAMES:
                print(f"-- output of {name}: {programs.lines(name)}")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2:]))
