"""What `synod state --sql` costs as the keys grow: the part `sql` of `python -m bench --growth`.

The command copies a typed table to Parquet. It reads a synthetic backup file, so the figures exclude the replica's work
and the download, which the part `backup` measures. Each state has about 100 bytes, in five fields. CPU time and peak memory
are those of the whole command, including its start.
"""

import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

from synod.core.rescue import encode_backup
from synod.core.tree import Tree
from synod.formats.state import ID_DIGITS, Layout, StateValue, encode_shapes
from synod.framework.state.models import encode

_LAYOUT: Final = Layout("shop")
_QUERY: Final = "COPY items TO 'items.parquet'; SELECT count(*) AS keys, sum(stock) AS stock FROM 'items.parquet'"


def sql_to_parquet(keys: int) -> dict[str, Any]:
    """Return the figures for a number of keys."""
    with tempfile.TemporaryDirectory(prefix="synod-bench-") as directory:
        backup = Path(directory, "shop.synod")
        # A child's peak memory starts at that of its parent, so the tree is built elsewhere.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            pool.submit(_write_backup, backup, keys).result()
        words = [sys.executable, "-m", "synod", "state", _LAYOUT.name, "--from", str(backup), "--json", "--sql", _QUERY]
        began = time.perf_counter()
        with subprocess.Popen([*words, "--cell", "127.0.0.1"], cwd=directory, stdout=subprocess.PIPE) as command:
            _, status, used = os.wait4(command.pid, 0)
            seconds, output = time.perf_counter() - began, command.communicate()[0]
        if status or json.loads(output)["rows"] != [{"keys": keys, "stock": sum(range(keys))}]:
            raise RuntimeError(f"`synod state --sql` ended with the status {status}, and printed {output!r}")
        return {
            "seconds": round(seconds, 1),
            "cpu_s": {"command": round(used.ru_utime + used.ru_stime, 1)},
            "peak_mib": {"command": used.ru_maxrss >> 10},
            "bytes": backup.stat().st_size,
        }


def _write_backup(file: Path, keys: int) -> None:
    tree = Tree()

    def create(path: bytes, data: bytes = b"") -> None:
        if (parent := path.rpartition(b"/")[0] or b"/") not in tree.nodes:
            create(parent)
        tree.attach(tree.new_znode(path, data, tree.nodes[b"/"].acl, 0, 0, 0), tree.nodes[parent])

    create(_LAYOUT.shapes.encode(), encode_shapes(["/items/{}"]))
    for number in range(keys):
        state = {"stock": number, "price": number / 100, "name": f"item {number:030}", "tags": ["new"], "sold": False}
        value = StateValue(b"0" * ID_DIGITS, None, encode("", state))
        create(_LAYOUT.key_path(f"/items/{number}").encode(), value.encoded())
    with file.open("wb") as output:
        output.writelines(encode_backup(tree, cell_id=bytes(16), taken_ms=0)[1])
