"""The shell commands of docs/guide/jobs.md run as written."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import synod as package
from _cells import SYNOD, clean_environment, synod
from _docs import page
from _waiting import PATIENCE_S
from synod.tools.cli._crontab import read_crontab

GUIDE = page("guide/jobs").split("\n## Shell commands\n")[1]
BLOCKS = re.findall(r"^```(sh|crontab)\n(.*?)^```", GUIDE, flags=re.DOTALL | re.MULTILINE)


def put(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def test_the_examples_run(tmp_path: Path) -> None:
    """In their order, on one cell, with scripts that only note that they ran."""
    for name in ("nightly", "migrate", "serve", "reindex", "tidy"):
        put(tmp_path / f"{name}.sh", "echo $0 >> ran\n")
    put(tmp_path / "synod", f'#!/bin/sh\nexec {" ".join(SYNOD)} "$@"\n')
    [(_, crontab)] = [block for block in BLOCKS if block[0] == "crontab"]
    examples = [entry.words[-1] for entry in read_crontab(crontab, "UTC")]
    examples += [text for language, text in BLOCKS if language == "sh" and not text.startswith("synod cron")]
    script = "\n".join(f"({example})" for example in examples).replace("--at-least 30s", "--at-least 0.1s")
    with package.local() as cell:
        environment = clean_environment(SYNOD_CELL=cell.hosts, RELEASE="1.2", PATH=f"{tmp_path}:{os.environ['PATH']}")
        done = subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=environment, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0
    ran = (tmp_path / "ran").read_text().split()
    assert ran == [f"./{name}.sh" for name in ("nightly", "migrate", "serve", "reindex", "tidy")]


def test_the_examples_of_cron_begin(tmp_path: Path) -> None:
    """They would run on, so they get no cell: by then schedules and options have been read."""
    (tmp_path / "crontab").write_text("@daily ./tidy.sh\n")
    [example] = [text for _, text in BLOCKS if text.startswith("synod cron")]
    for line in example.replace("crontab", f"{tmp_path}/crontab").splitlines():
        done = synod("cron", "--timeout", "0.1", *shlex.split(line)[2:], cell="127.0.0.1:1")
        assert done.returncode == 3, done.stderr
