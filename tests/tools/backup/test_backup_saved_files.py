"""Commands take files and directories as operators have them, or name what is wrong with them."""

import bz2
import gzip
import io
import json
import lzma
import shutil
import subprocess
import sys
import time
import tracemalloc
from pathlib import Path

import pytest

from _backup_files import CONFIGURATION, file_of, written
from _cells import clean_environment, synod
from _waiting import wait_for
from synod.base import UserError
from synod.certs import Secret
from synod.core.tree import Tree
from synod.framework.state.admin._lines import parse_lines
from synod.server import free_ports
from synod.tools.backup._file import Damaged, as_regular_file, open_backup
from synod.tools.backup._output import open_output, save
from synod.tools.cli._output import print_error

BACKUP = file_of(Tree(configuration=CONFIGURATION.encode()))

each_format = pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress], ids=["gz", "bz2", "xz"])


def read(path: str) -> bytes:
    with open_backup(path) as (reader, _):
        return reader.header.encode()


@each_format
def test_a_compressed_backup_is_read_from_a_file_and_from_stdin(compress, tmp_path, monkeypatch):
    """The content decides, not the name. Parallel compressors write several streams."""
    data = compress(BACKUP[:50]) + compress(BACKUP[50:])
    path = written(tmp_path / "backup", data)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert read(path) == read("-") == read(written(tmp_path / "plain.gz", BACKUP))
    with as_regular_file(path) as plain:
        assert Path(plain).read_bytes() == BACKUP


@each_format
def test_damage_to_compressed_data_is_reported_as_damage(compress, tmp_path):
    """That includes the compressor's own trailer, after the last byte of the backup."""
    data = compress(BACKUP)
    for damaged in (data[:20], data[:-1], data[:-8] + bytes(8), data[:10] + b"\xff" * 30 + data[40:]):
        with pytest.raises(Damaged, match="compressed data"):
            read(written(tmp_path / "backup", damaged))


@each_format
def test_decompression_stops_at_the_size_of_the_backup(compress, tmp_path):
    """A small file that expands to 256 MiB does not fill the memory."""
    path = written(tmp_path / "backup", compress(BACKUP) + compress(bytes(1 << 20)) * 256)
    tracemalloc.start()
    try:
        with pytest.raises(Damaged, match="too long"):
            read(path)
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", ["zip", "tar", "gztar"])
def test_another_format_gets_its_remedy(kind, tmp_path):
    """During a recovery, "not a backup" alone would be alarming."""
    written(tmp_path / "plain", BACKUP)
    with pytest.raises(UserError, match="unpack it first"):
        read(shutil.make_archive(str(tmp_path / "packed"), kind, tmp_path, "plain"))


def test_an_indented_or_compressed_export_gets_its_remedy():
    """A list of invalid lines would not help."""
    row = {"key": "/a", "state": {"n": 1}}
    for value, program in (([row, row], r"'\.\[\]'"), (row, r"'\.'")):
        with pytest.raises(UserError, match=f"indented JSON with: jq -c {program}"):
            parse_lines(json.dumps(value, indent=2).encode(), "export")
    with pytest.raises(UserError, match="Decompress it first"):
        parse_lines(lzma.compress(json.dumps(row).encode()), "export")


@pytest.mark.slow
def test_commands_take_the_data_directory_of_a_joined_machine(tmp_path):
    """The machine starts from a compressed backup on stdin, and records its replica."""
    data, log = str(tmp_path / "kept"), tmp_path / "log"
    options = ["--data-dir", data, "--restore", "-", "--set", "recorder.bytes=100000000"]
    command = [sys.executable, "-m", "synod", "up", "--join", f"127.0.0.1:{free_ports(3)[0]}", *options]
    environment = clean_environment(SYNOD_SECRET=Secret.new(time.time()).reveal())
    with log.open("wb") as output:
        machine = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output)
    try:
        with machine.stdin:
            machine.stdin.write(lzma.compress(BACKUP))
        wait_for(lambda: "is ready" in log.read_text() or machine.poll() is not None, "the cell", 200)
        assert "the cell was restored" in log.read_text()
    finally:
        machine.terminate()
        machine.wait(200)
    for words, text in ((["verify"], "sound"), (["replay"], "as recorded"), (["certs", "check"], "good")):
        done = synod(*words, data)
        assert (done.returncode, text in done.stdout) == (0, True), done
    Path(data, "replica", "seat.json").write_text("{")
    assert synod("verify", data).returncode == 1


@pytest.mark.parametrize(("name", "warns"), [("cell.synod.gz", True), ("cell.synod", False)])
def test_a_backup_with_the_name_of_a_compressed_file_gets_a_warning(tmp_path, capsys, name, warns):
    with open_output(str(tmp_path / name), force=False, warn=print_error) as output:
        save([BACKUP], output, "the backup")
    assert (tmp_path / name).read_bytes() == BACKUP
    assert ("will not be compressed" in capsys.readouterr().err) == warns
