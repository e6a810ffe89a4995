"""Fixtures that run job commands against a cell."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import synod as package
from synod.tools.cli import main

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def hosts() -> Iterator[str]:
    """A cell in this process."""
    with package.local() as cell:
        yield cell.hosts


@pytest.fixture
def run(hosts: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Run a command of synod in this process; return its exit code and what it and its command have printed."""

    def run(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setenv("SYNOD_CELL", hosts)
        monkeypatch.setattr("sys.argv", ["synod", *arguments])
        capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            main()
        sys.stdout.flush()
        out, err = capfd.readouterr()
        code = ended.value.code or 0
        assert isinstance(code, int)
        return code, out, err

    return run


@pytest.fixture
def app(request: pytest.FixtureRequest) -> str:
    """An application that no other test uses."""
    return f"test-{abs(hash(request.node.name))}"


def lines(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []
