"""Runs a subject in network and process namespaces of its own. This needs Linux, `unshare`, `ip`, and root or user namespaces."""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[2]
LOG: Final = "log"
RESULT: Final = "result.json"
"""The files of a run, in its working directory."""

_RUN_S_MAX: Final = 400


def run_isolated(subject: str, pool: str, python: Path, directory: Path, *, scale: float) -> dict[str, Any]:
    """Measure a subject and its `Pool` with the Python of its environment, and return its `versions` and `figures`.

    Raises:
        RuntimeError: the run failed. The message ends with its log.
    """
    as_root = ["--map-root-user"] if os.geteuid() else []
    isolate = ["unshare", *as_root, "--net", "--pid", "--mount-proc", "--kill-child"]
    with tempfile.TemporaryDirectory(prefix="", dir=directory) as home:  # a short path, for Ray's Unix sockets
        environment = {
            "PATH": f"{python.parent}:{os.environ['PATH']}:/usr/sbin",
            "HOME": home,
            "TMPDIR": home,
            "PYTHONPATH": str(ROOT),
            "RES_OPTIONS": "attempts:0",  # no DNS queries
        }
        command = [*isolate, python, "-m", "bench.handlers", subject, pool, str(scale)]
        with Path(home, LOG).open("a") as log:
            try:
                subprocess.run(
                    command, cwd=home, env=environment, stdout=log, stderr=log, timeout=_RUN_S_MAX, check=True
                )
            except subprocess.SubprocessError as error:
                ending = Path(home, LOG).read_text(errors="replace")[-4_000:]
                raise RuntimeError(f"the run of {subject} failed. Its log ends with:\n{ending}") from error
        return json.loads(Path(home, RESULT).read_text())


def require_isolation() -> None:
    """Exit unless this is the first process of its namespace, and no interface but loopback is up."""
    if os.getpid() == 1:
        links = json.loads(subprocess.check_output(["ip", "-json", "link", "show"]))
        if all(link["ifname"] == "lo" or "UP" not in link["flags"] for link in links):
            return
    raise SystemExit(
        "A subject runs only in its own namespaces. Nothing was started. Use `make figures PARTS=handlers`."
    )
