"""Packs the samples that releases write, and unpacks them for the working tree. Only writing needs the repository's history."""

import contextlib
import io
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from bench.peers import free_ports

ROOT = Path(__file__).resolve().parents[2]
SAMPLES = ROOT / "tests" / "stored" / "samples"

COMMITS = {
    "0.1.0": "d73730e",
    "0.2.0": "53d1f8b3",
    "0.3.0": "1fa130e6",
    "0.4.0": "d2b85309",
    "0.5.0": "05b0047b",
    "0.6.0": "14da2179",
    "0.7.0": "0687a03b",
    "0.8.0": "de2aabcb",
    "0.9.0": "ff9629cf",
    "0.10.0": "49b1ef64",
    "0.11.0": "de62a0ab",
    "0.12.0": "9fa56e6b",
}

PORTS_PER_SAMPLE = 60
PATIENCE_S = 540

NEUTRAL_HOST = 'import socket\nsocket.gethostname = socket.getfqdn = lambda *_: "localhost"\n'
"""The `sitecustomize` of a release, which would otherwise store the name of this machine."""


class SampleFailed(AssertionError):
    """A sample could not be written, or did not open whole."""


def subject_of(archive):
    return archive.parent.name


def version_of(archive):
    return archive.name.removesuffix(".tar.xz")


def write_sample(archive, kinds=()):
    """Let a release write a sample, and pack it."""
    with tempfile.TemporaryDirectory(prefix="synod-sample-") as temporary:
        work = Path(temporary)
        source = unpack_release(version_of(archive), work)
        (source / "sitecustomize.py").write_text(NEUTRAL_HOST)
        folder = work / "sample"
        folder.mkdir()
        _run_program("write", archive, kinds, work, source)
        _refuse_traces(folder, [temporary, str(ROOT), sys.prefix, sys.base_prefix + "/lib", socket.gethostname()])
        archive.parent.mkdir(parents=True, exist_ok=True)
        with tarfile.open(archive, "w:xz") as packed:
            packed.add(folder, ".", filter=_without_owner)


def check_sample(archive, kinds=()):
    """Unpack a sample, and let the working tree check it."""
    with tempfile.TemporaryDirectory(prefix="synod-sample-") as temporary:
        work = Path(temporary)
        with tarfile.open(archive) as packed:
            packed.extractall(work / "sample", filter="tar")
        _run_program("check", archive, kinds, work)


def unpack_release(version, work):
    """Return the folder with the source of a release, for `PYTHONPATH`."""
    source = subprocess.run(["git", "archive", COMMITS[version], "src"], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    with tarfile.open(fileobj=io.BytesIO(source.stdout)) as packed:
        packed.extractall(work, filter="data")
    return work / "src"


def _run_program(action, archive, kinds, work, *source):
    """Run `program.py` in a process group, so that none of its processes outlives it."""
    scratch = work / "scratch"
    scratch.mkdir()
    paths = [*map(str, source), str(ROOT / "tests"), str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    variables |= {
        "PYTHONPATH": os.pathsep.join(paths),
        "SYNOD_SESSION_TIMEOUT_MS": "20000",
        "XDG_CONFIG_HOME": "/nowhere",
    }
    ports = ",".join(map(str, free_ports(PORTS_PER_SAMPLE)))
    words = [action, subject_of(archive), version_of(archive), str(scratch), ports, *kinds]
    with (scratch / "program.out").open("wb") as output:
        program = subprocess.Popen(
            [sys.executable, "-m", "stored.program", *words],
            cwd=work / "sample",
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            program.wait(PATIENCE_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(program.pid, signal.SIGKILL)
    if program.wait() != 0:
        files = sorted(scratch.glob("*.out"), key=lambda file: file.name == "program.out")
        outputs = [f"--- {file.name}\n{file.read_text(errors='replace')[-6_000:]}" for file in files]
        raise SampleFailed("\n".join([f"{action} of {subject_of(archive)} {version_of(archive)} failed", *outputs]))


def _refuse_traces(folder, traces):
    """Refuse the paths and the name of this machine. A name of a few letters would also match random bytes."""
    traces = [trace for trace in traces if len(trace) > 5 and trace != "localhost"]
    for file in filter(Path.is_file, folder.rglob("*")):
        data = file.read_bytes()
        if found := [trace for trace in traces if trace.encode() in data]:
            raise SampleFailed(f"{file.relative_to(folder)} contains {found[0]!r}, which belongs to this machine")


def _without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=int(member.mtime), deep=False)
