"""Keep a copy of a release for the compatibility tests: `freeze.py COMMIT VERSION`.

Run it once when a version is released, and commit the two files that it writes beside itself: synod-VERSION.tar.xz with the
source, and names-VERSION.json with the public names, commands and options. They are final: never write them again from later
code. The tests run the copies next to the working tree, and open the data that the copies write.

The same commit gives the same bytes. The copies of 0.1.0 and 0.2.0 lack the simulator, the demo and the torment.
"""

from __future__ import annotations

import io
import lzma
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
LEFT_OUT = ("sim", "demo", "torment")


def freeze(commit: str, version: str) -> None:
    """Write the copy of a commit, and the list of its names."""
    path = HERE / f"synod-{version}.tar.xz"
    if path.exists():
        raise SystemExit(f"{path} exists, and a frozen release never changes")
    found = subprocess.run(
        ["git", "archive", "--format=tar", commit, "src/synod"], cwd=HERE.parents[1], check=True, capture_output=True
    ).stdout
    out = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(found)) as source, tarfile.open(fileobj=out, mode="w") as target:
        for entry in sorted(source.getmembers(), key=lambda entry: entry.name):
            parts = Path(entry.name).parts[1:]
            file = source.extractfile(entry) if entry.isfile() else None
            if file is None or (len(parts) > 2 and parts[1] in LEFT_OUT):
                continue
            data = file.read()
            plain = tarfile.TarInfo("/".join(parts))
            plain.size = len(data)
            target.addfile(plain, io.BytesIO(data))
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=found, check=True)
        lister = [sys.executable, HERE.parent / "test_released_names.py"]
        imports = os.pathsep.join([f"{folder}/src", str(HERE.parents[1])])  # the lister also imports `website`
        names = subprocess.check_output(lister, env={**os.environ, "PYTHONPATH": imports})
    path.write_bytes(lzma.compress(out.getvalue(), preset=9 | lzma.PRESET_EXTREME))
    (HERE / f"names-{version}.json").write_bytes(names)


if __name__ == "__main__":
    freeze(*sys.argv[1:])
