"""`synod serve`: its command line, and how the process answers to SIGHUP."""

import fcntl
import os
import signal
import subprocess
import sys
import termios
from pathlib import Path

import pytest

from _cells import SYNOD, Replica, clean_environment, http
from _waiting import PATIENCE_S, wait_for
from synod.client import BlockingCell
from synod.tools.cli._serve import plain
from synod.wire import ACL, PERM_ALL

SUPER = "super:lK75jTNcA+U9vtVEw5vB51mj/w4="
"""The identity of `super:secret`, as ZooKeeper's `superDigest` has it."""


@pytest.mark.parametrize(
    ("words", "found"),
    [
        ("serve a.toml", ("a.toml", [], False)),
        ("serve a.toml --set x=1 --set=y=2", ("a.toml", ["x=1", "y=2"], False)),
        ("serve --set x=1 a.toml", ("a.toml", ["x=1"], False)),
        ("serve a.toml --format", ("a.toml", [], True)),
        ("serve", None),
        ("serve a.toml b.toml", None),
        ("serve a.toml --set", None),
        ("serve a.toml --help", None),
        ("serve a.toml -h", None),
        ("up a.toml", None),
        ("", None),
    ],
)
def test_only_plain_forms_of_serve_are_parsed_without_click(
    words: str, found: tuple[str, list[str], bool] | None
) -> None:
    """All other command lines are left to click, which has the error messages."""
    assert plain(words.split()) == found


def test_a_replica_does_not_load_click() -> None:
    """Errors still print one sentence and end with exit code 2."""
    code = "import sys, synod.tools.cli\ntry:\n synod.tools.cli.main()\nfinally:\n print({'click'} & set(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-c", code, "serve", "/nowhere/at-all.toml"], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (2, "set()\n")
    assert done.stderr.startswith("synod: ")
    assert done.stderr.count("\n") == 1


def test_sighup_never_ends_a_replica_in_plain_text(tmp_path: Path) -> None:
    """systemd would not start it again. The log says that only a restart turns TLS on."""
    with Replica(tmp_path) as running:
        assert running.process is not None
        running.process.send_signal(signal.SIGHUP)
        wait_for(lambda: "the config is unchanged" in running.output(), "the answer to the signal")
        config = running.config.read_text()
        running.config.write_text(f'{config}\n[auth]\noperators = ["digest:{SUPER}"]\n')
        running.process.send_signal(signal.SIGHUP)
        wait_for(lambda: "operators are now: digest:super\n" in running.output(), "the super user")
        assert SUPER not in running.output(), "a hash helps to guess the password"
        with BlockingCell(running.hosts, auth=[("digest", "super:secret")]) as operator:
            operator.create("/locked", b"v", acl=[ACL(PERM_ALL, "digest", "other:x")])
            assert operator.get("/locked")[0] == b"v"
        running.config.write_text(f'tls = {{ ca = "a", cert = "b", key = "c" }}\n{config}')
        running.process.send_signal(signal.SIGHUP)
        told = "the other config changes need a restart"
        wait_for(lambda: told in running.output(), "the answer to the signal")
        assert http(running.http_port, "/readyz")[0] == 200
        assert running.stop() == 0


def test_a_replica_ends_with_its_terminal(tmp_path: Path) -> None:
    """A replica for development does not stay behind when its window is closed. It stops as after SIGTERM."""
    replica = Replica(tmp_path)
    replica.format()
    terminal, end = os.openpty()
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            [*SYNOD, "serve", str(replica.config)],
            stdin=end,
            stderr=log,
            env=clean_environment(),
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
    try:
        os.close(end)
        wait_for(lambda: "serves clients at" in (tmp_path / "log").read_text(), "a replica that serves")
        os.close(terminal)
        assert process.wait(timeout=PATIENCE_S) == 0
    finally:
        process.kill()
        process.wait()
