"""Files that are endless, huge or deeply nested are refused in one sentence, without being read into memory."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from bench.peers import free_ports

from _cells import config_document, sentence, synod, write_config
from synod import local
from synod.base import BadArguments, NoNode, UserError
from synod.client import connect
from synod.framework.settings import Editor, Invalid, Typed, parse_file
from synod.framework.state.admin import parse_lines
from synod.runtime.files import MIB, FileTooLarge, read_file
from synod.tools.cli._crontab import read_crontab

OFFERED_MIB = 32
"""Where the endless pipe does end, so that a reader without a limit fails its test and not the machine."""

COMMANDS = {
    "replica config": (["format", "FILE"], {}),
    "client config": (["ls", "/"], {"SYNOD_CONFIG": "FILE"}),
    "CA": (["ls", "/"], {"SYNOD_CA": "FILE"}),
    "token": (["ls", "/"], {"SYNOD_USER": "app", "SYNOD_TOKEN_FILE": "FILE"}),
    "secret": (["ls", "/"], {"SYNOD_SECRET_FILE": "FILE"}),
    "value": (["set", "/a", "--file", "FILE"], {}),
    "settings": (["settings", "set", "/settings/shop", "--file", "FILE"], {}),
    "state": (["state", "shop", "--import", "FILE"], {}),
    "crontab": (["cron", "--file", "FILE"], {}),
    "recording": (["replay", "FILE"], {}),
}


def refusal(kind: str, path: Path) -> str:
    """Give a file to the command that reads this kind, and return its error."""
    words, variables = COMMANDS[kind]
    done = synod(
        *(word.replace("FILE", str(path)) for word in words),
        cell=f"127.0.0.1:{free_ports(1)[0]}",
        environment={name: value.replace("FILE", str(path)) for name, value in variables.items()},
    )
    assert done.returncode == 2, done.stderr
    return sentence(done.stderr)


@contextlib.contextmanager
def endless_pipe(path: Path) -> Iterator[None]:
    """Feed a named pipe with comments, and check that its reader gives up."""
    os.mkfifo(path, 0o600)
    written = 0

    def feed() -> None:
        nonlocal written
        with contextlib.suppress(BrokenPipeError), path.open("wb") as pipe:
            while written < OFFERED_MIB:
                pipe.write(b"#" * MIB)
                written += 1

    feeder = threading.Thread(target=feed)
    feeder.start()
    try:
        yield
    finally:
        while feeder.is_alive():  # the command may never have opened the pipe
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
            feeder.join(0.05)
    assert written < OFFERED_MIB


@pytest.mark.parametrize("kind", COMMANDS)
def test_an_endless_file_is_refused(kind, tmp_path, monkeypatch):
    """Every command stops reading at its limit."""
    monkeypatch.setattr("synod.tools.cli.state._import._IMPORT_BYTES_MAX", MIB)
    with endless_pipe(tmp_path / "pipe"):
        said = refusal(kind, tmp_path / "pipe")
    assert ("is not a replica recording" if kind == "recording" else "the limit") in said


@pytest.mark.parametrize("limit", [0, 10, MIB, 2 * MIB])
def test_a_file_of_exactly_the_limit_is_read(limit, tmp_path):
    """One more byte is refused, so no file is ever cut off silently."""
    (tmp_path / "file").write_bytes(b"x" * limit)
    assert read_file(tmp_path / "file", limit) == b"x" * limit
    (tmp_path / "file").write_bytes(b"x" * (limit + 1))
    with pytest.raises(FileTooLarge):
        read_file(tmp_path / "file", limit)


@pytest.mark.parametrize("kind", ["replica config", "client config", "settings"])
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("x = " + "[" * 5000 + "]" * 5000, "nested too deeply"),
        ("x = " + "{a = " * 5000 + "1" + "}" * 5000, "nested too deeply"),
        ("id = " + ("{" + "a." * 900 + "a = ") * 200 + "1" + "}" * 200, "nested too deeply"),
        ("id = 0x" + "f" * 5000, "4300 digits"),
        ("id =\u00a01", "line 2, column 5"),
    ],
    ids=["arrays", "tables", "tables with dots", "number", "invisible"],
)
def test_toml_that_python_cannot_handle_is_refused_with_its_file(kind, text, why, tmp_path):
    """There is no traceback, from the parser or from a message that quotes the value."""
    (tmp_path / "deep.toml").write_text(f"# a comment\n{text}\n")
    said = refusal(kind, tmp_path / "deep.toml")
    assert why in said
    assert "deep.toml" in said


@pytest.mark.parametrize(
    ("change", "why"), [({"log": "x" * 100_000}, "log must be"), ({"data_dir": ""}, "data_dir is empty")]
)
def test_an_error_about_a_config_value_is_short(change, why, tmp_path):
    """It names the key, and does not repeat an oversized value."""
    said = refusal("replica config", write_config(tmp_path / "replica.toml", config_document(tmp_path) | change))
    assert why in said
    assert len(said) < 5000


def test_yaml_aliases_cannot_expand_without_bounds():
    """Ten short lines would otherwise stand for ten billion values. Ordinary aliases work."""
    lines = ["l0: &l0 [x]", *(f"l{n}: &l{n} [{f'*l{n - 1}, ' * 10}]" for n in range(1, 11))]
    assert parse_file("\n".join(lines[:2]).encode(), "shop.yaml")["l1"] == [["x"]] * 10
    with pytest.raises(Invalid, match="aliases expanded"):
        parse_file("\n".join(lines).encode(), "shop.yaml")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("@daily true\n" * 21, "line 21 .* at most 20 lines with commands"),
        ("A=1\n" * 1001, "line 1001 .* at most 1,000 lines with variables"),
        ("@daily echo " + "x" * 200_000, "line 1 .* put the command into a script"),
    ],
    ids=["commands", "variables", "long line"],
)
def test_a_crontab_has_a_limited_number_of_lines(text, why, monkeypatch):
    """A file within the size limit could otherwise take hours to check."""
    monkeypatch.setattr("synod.tools.cli._crontab.COMMANDS_MAX", 20)
    with pytest.raises(UserError, match=why):
        read_crontab(text, "UTC")


def test_an_import_of_the_wrong_file_is_not_checked_to_its_end():
    """The list of problems would grow far larger than the file."""
    with pytest.raises(UserError, match="at least 1,000 invalid lines"):
        parse_lines(b"y\n" * 5000, "export.jsonl")


async def test_very_deep_paths_and_settings_get_a_short_error():
    """Nothing is created, and the message does not repeat the whole input."""
    deep = "/a" * 60_000
    async with local() as cluster, connect(cluster.hosts) as cell:
        editor = Editor(cell, "/settings/shop")
        for call, error in [
            (lambda: cell.get(deep), NoNode),
            (lambda: cell.get(f"{deep}/"), BadArguments),
            (lambda: cell.create(deep), NoNode),
            (lambda: cell.create(deep, makepath=True), BadArguments),
            (lambda: cell.ensure_path(deep), BadArguments),
            (lambda: editor.change({"a." * 50_000 + "a": 1}), Invalid),
            (lambda: editor.change({"a": Typed("[" * 50_000 + "]" * 50_000)}), Invalid),
        ]:
            with pytest.raises(error) as raised:
                await call()
            assert len(str(raised.value)) < 1500
        assert await cell.exists("/a") is None


async def test_the_deepest_path_that_is_created_can_be_deleted():
    """A recursive delete is not limited by Python's stack."""
    async with local() as cluster, connect(cluster.hosts) as cell:
        await cell.ensure_path("/a" * 500, timeout=120)
        await cell.delete("/a", recursive=True)
        assert await cell.exists("/a") is None
