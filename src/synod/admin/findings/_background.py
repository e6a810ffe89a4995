"""The finding for a process in which synod's own background work keeps failing."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from synod.base import printable

from ._coverage import located
from ._finding import Document, Finding


def failing_loop_findings(loops: Sequence[Document]) -> Iterator[Finding]:
    """Yield one finding for each process."""
    by_process: defaultdict[tuple[str, str], set[tuple[str, str]]] = defaultdict(set)
    for loop in loops:
        process = printable(f"{loop['host']}:{loop['pid']}")
        by_process[loop["chroot"], process].add((printable(loop["what"]), printable(loop["error"])))
    for (chroot, process), failures in by_process.items():
        finding = Finding(
            "warning",
            "service-background-failing",
            process,
            ["Background work keeps failing in the process {0}", process],
            [["{1} keeps interrupting {0}.", what, error] for what, error in sorted(failures)],
            [["Read the tracebacks of `synod.background` in the log of that process, and restart the process."]],
        )
        yield located(finding, {"chroot": chroot})
