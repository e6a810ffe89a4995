"""Measures one subject, as the first process of its namespaces. `_isolation.run_isolated` starts this program."""

import json
import os
import platform
import subprocess
import sys
import traceback
from pathlib import Path

from ._isolation import RESULT, require_isolation
from ._scenarios import measure
from ._subjects import OURS, SUBJECTS, Pool


def main(name: str, pool: str, scale: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subject = SUBJECTS[name](Pool(pool))
    figures = measure(subject, Pool(pool), float(scale))
    python = {} if name == OURS else {"Python (Ray, Dask, Celery)": platform.python_version()}
    Path(RESULT).write_text(json.dumps({"versions": subject.versions | python, "figures": figures}))


if __name__ == "__main__":
    require_isolation()
    # A normal exit would wait for calls that hang. The kernel ends all other processes of the namespace.
    try:
        main(*sys.argv[1:])
    except BaseException:  # noqa: BLE001 -- printed here, because the process must then exit at once
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
