"""`synod lock`: the command runs while the lock is held, and ends before another client could acquire it."""

import contextlib
import os
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest
from bench.peers import free_ports

from _cells import SYNOD, RealCell, clean_environment, paused, sentence, synod
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.client import BlockingCell

SESSION_TIMEOUT_S = 6.0
"""Session timeout. With a shorter one, a busy machine would stop the command too early or too late."""

STUBBORN = """
import os, signal, sys, time
seen = open(sys.argv[1], "a", buffering=1)
signal.signal(signal.SIGTERM, lambda *_: print("term", time.monotonic(), file=seen))
print("token", os.environ["SYNOD_FENCING_TOKEN"], file=seen)
print("pid", os.getpid(), file=seen)
while True:
    print("alive", time.monotonic(), file=seen)
    time.sleep(0.005)
"""
"""A command that ignores signals, and records how long it runs."""


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell of three replicas, for tests that stop some or all."""
    with RealCell(tmp_path_factory.mktemp("cell"), settings={"session.timeout_ms_min": 1_000}) as running:
        try:
            yield running
        finally:
            running.resume_all()


@pytest.fixture
def path(cell, request):
    """The path of a lock that no other test uses."""
    return f"/lock-{abs(hash(request.node.name))}"


def locked(cell: RealCell, path: str, *command: str, options: tuple[str, ...] = (), **more):
    """Run `synod lock` until it ends."""
    return synod("lock", *options, path, "--", *command, cell=cell.hosts, **more)


def is_free(cell: RealCell, path: str) -> bool:
    """Whether a lock can be acquired at once; a client in this process is cheaper than `synod lock --try`."""
    with BlockingCell(cell.hosts) as client:
        lock = client.lock(path)
        return lock.acquire(blocking=False) and lock.release() is None


class Holding:
    """A running `synod lock` around a command.

    Args:
        hosts: of the cell, or of a proxy in front of it.
        path: of the lock.
        command: to run.
        options: of `synod lock`.
    """

    def __init__(self, hosts: str, path: str, *command: str, options: tuple[str, ...] = ()) -> None:
        self.process = started(
            [*SYNOD, "lock", *options, path, "--", *command],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=clean_environment(SYNOD_CELL=hosts),
        )

    def wait(self) -> tuple[int, str]:
        """Wait for its end; return its exit code and stderr."""
        _, err = self.process.communicate(timeout=PATIENCE_S)
        return self.process.returncode, err.decode()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.terminate()
        try:
            self.process.communicate(timeout=5)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.communicate()


def trace(file: Path) -> dict[str, list[str]]:
    """Return the times that a stubborn command has recorded, by kind."""
    found: dict[str, list[str]] = {"token": [], "pid": [], "alive": [], "term": []}
    if file.exists():
        for line in file.read_text().splitlines():
            kind, _, value = line.partition(" ")
            if value:
                found[kind].append(value)
    return found


def has_ended(pid: int) -> bool:
    """Whether a process is gone, or a zombie that its parent has not collected yet."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


# -- exit codes ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (["true"], 0),
        (["sh", "-c", "exit 7"], 7),
        (["sh", "-c", "exit 255"], 255),
        (["sh", "-c", "kill -KILL $$"], 128 + signal.SIGKILL),
        (["sh", "-c", "kill -TERM $$"], 128 + signal.SIGTERM),
    ],
    ids=["true", "7", "255", "KILL", "TERM"],
)
def test_the_exit_code_is_that_of_the_command(cell, path, command, code):
    """So `synod lock` can be put before any command of a script. The lock is free afterwards."""
    done = locked(cell, path, *command)
    assert (done.returncode, done.stderr) == (code, "")
    assert is_free(cell, path)


def test_a_command_that_cannot_be_run(cell, path, tmp_path):
    """The exit codes are 127 and 126, as in a shell. The lock is free afterwards."""
    done = locked(cell, path, "no-such-command-anywhere")
    assert done.returncode == 127
    assert "no-such-command-anywhere: command not found" in sentence(done.stderr)
    (tmp_path / "text").write_text("words")
    done = locked(cell, path, str(tmp_path / "text"))
    assert done.returncode == 126
    assert "cannot be run: Permission denied" in sentence(done.stderr)
    assert is_free(cell, path)


def test_a_script_without_an_interpreter_runs_as_from_a_shell(cell, path, tmp_path):
    """`flock` and shells run such scripts; a binary file is refused."""
    script, data = tmp_path / "plain.sh", tmp_path / "data"
    script.write_text('echo "$1 $SYNOD_FENCING_TOKEN"; exit 5\n')
    data.write_bytes(b"\0\1\2")
    for file in (script, data):
        file.chmod(0o755)
    done = locked(cell, path, str(script), "a word")
    assert (done.returncode, done.stdout[:7], done.stderr) == (5, "a word ", "")
    assert done.stdout.split()[-1].isdigit()
    done = locked(cell, path, str(data))
    assert (done.returncode, "cannot be run: Exec format error" in sentence(done.stderr)) == (126, True)


@pytest.mark.parametrize(
    ("first", "why"),
    [
        ("#!/bin/sh\r", r"'/bin/sh\r' does not exist. The file has Windows line endings"),
        ("#! /no/sh -e", "'/no/sh' does not exist"),
    ],
)
def test_a_missing_interpreter_is_not_reported_as_a_missing_script(cell, path, tmp_path, first, why):
    """The script exists, so such a message would be misleading."""
    script = tmp_path / "script.sh"
    script.write_text(f"{first}\necho hello\n", newline="")
    script.chmod(0o755)
    done = locked(cell, path, str(script))
    assert done.returncode == 127
    assert f"script.sh cannot be run: its interpreter {why}" in sentence(done.stderr)


def test_synod_lock_passes_input_and_output_through(cell, path):
    """`synod lock` adds no output, and does not interpret options of the command."""
    done = locked(cell, path, "cat", "-n", stdin=b"a\nb\n")
    assert done.stdout.split() == ["1", "a", "2", "b"]
    assert done.returncode == 0
    assert locked(cell, path, "echo", "--timeout", "-E", "--", "x").stdout == "--timeout -E -- x\n"


def test_the_command_has_the_open_files_of_its_shell(cell, path, tmp_path):
    """`7>file` and `<(...)` work as they do without `synod lock`."""
    script = r'exec 7>"$1"; shift; "$@" sh -c "cat "\$0" >&7" <(echo hi)'
    lock = [*SYNOD, "lock", path, "--"]
    subprocess.run(
        ["bash", "-c", script, "bash", str(tmp_path / "out"), *lock],
        env=clean_environment(SYNOD_CELL=cell.hosts),
        check=True,
        timeout=PATIENCE_S,
    )
    assert (tmp_path / "out").read_text() == "hi\n"


def test_the_exit_code_is_known_below_a_parent_that_ignores_sigchld(cell, path):
    """The command's children inherit this setting, and the kernel would keep no exit codes."""
    done = locked(cell, path, "sh", "-c", "exit 7", preexec_fn=lambda: signal.signal(signal.SIGCHLD, signal.SIG_IGN))
    assert (done.returncode, done.stderr) == (7, "")


def test_a_command_whose_name_is_not_utf_8(cell, path, tmp_path):
    """Linux allows any bytes in names."""
    script = os.fsencode(tmp_path) + b"/caf\xe9.sh"
    Path(os.fsdecode(script)).write_text("#!/bin/sh\necho ran\n")
    Path(os.fsdecode(script)).chmod(0o755)
    done = locked(cell, path, os.fsdecode(script))
    assert (done.returncode, done.stdout, done.stderr) == (0, "ran\n", "")


@pytest.mark.parametrize("option", ["--session-timeout=nan", "--session-timeout=inf", "--timeout=nan"])
def test_a_timeout_that_is_no_number_is_a_usage_error(option):
    """One sentence, and exit code 2."""
    done = synod("lock", option, "/x", "--", "echo", "ran", cell="127.0.0.1:1")
    assert (done.returncode, done.stdout) == (2, "")
    assert "is not a finite number of seconds" in sentence(done.stderr)


def test_tokens_rise(cell, path):
    """Later holders have higher fencing tokens, which a store compares."""
    tokens = [int(locked(cell, path, "printenv", "SYNOD_FENCING_TOKEN").stdout) for _ in range(3)]
    assert tokens == sorted(set(tokens))
    assert tokens[0] > 0


def test_without_a_cell_synod_lock_ends_with_the_failure_code():
    """The exit code is 3 or that of `-E`, and the command does not run."""
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    for options, code in (((), 3), (("-E", "75"), 75)):
        with Holding(nobody, "/x", "echo", "ran", options=(*options, "--timeout", "0.2")) as holding:
            returned, err = holding.wait()
            assert returned == code
            sentence(err)


# -- one at a time ---------------------------------------------------------------------------------------------


def test_the_wait_for_a_held_lock_can_be_limited(cell, path, tmp_path):
    """With `--try` and `--timeout`, the exit code is 3 or that of `-E`, and the command does not run."""
    go = tmp_path / "go"
    with Holding(cell.hosts, path, "sh", "-c", f"echo held; while ! test -e {go}; do sleep 0.01; done") as holder:
        assert holder.process.stdout.readline() == b"held\n"
        for options, code in (
            (("--try",), 3),
            (("--timeout", "0.2"), 3),
            (("--try", "-E", "42"), 42),
            (("--timeout", "0.2", "-E", "0"), 0),
        ):
            done = locked(cell, path, "echo", "ran", options=options)
            assert (done.returncode, done.stdout) == (code, "")
            why = "is held by another client" if "--try" in options else "was not acquired in time"
            assert f"the lock {path} {why}. The command was not run" in sentence(done.stderr)
        with Holding(cell.hosts, path, "echo", "my turn") as waiting:
            with BlockingCell(cell.hosts) as client:
                wait_for(lambda: len(client.children(path)) == 2, "somebody who waits")
            assert waiting.process.poll() is None
            go.touch()
            assert holder.wait()[0] == 0
            out, _ = waiting.process.communicate(timeout=PATIENCE_S)
            assert (waiting.process.returncode, out) == (0, b"my turn\n")


@pytest.mark.parametrize("seconds", ["0", "0.001"])
def test_a_free_lock_is_acquired_in_the_shortest_time(cell, path, seconds):
    """The time is for the wait, and not for the way to the cell."""
    assert locked(cell, path, "echo", "ran", options=("--timeout", seconds)).stdout == "ran\n"


def test_commands_never_run_at_the_same_time(cell, path, tmp_path):
    """Each command reads a counter, waits, and writes it. Without the lock, counts would be lost."""
    counter = tmp_path / "counter"
    counter.write_text("0")
    script = f"n=$(cat {counter}); sleep 0.02; echo $((n + 1)) > {counter}"
    with contextlib.ExitStack() as stack:
        running = [stack.enter_context(Holding(cell.hosts, path, "sh", "-c", script)) for _ in range(6)]
        assert [holding.wait() for holding in running] == [(0, "")] * 6
    assert counter.read_text() == "6\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP], ids=lambda n: n.name)
def test_signals_are_forwarded_to_the_command(cell, path, number):
    """The command can clean up while it holds the lock. Then the lock is free at once, without a timeout."""
    script = f"trap 'echo cleaning; exit 5' {number.name[3:]}; echo ready; while :; do sleep 0.01; done"
    with Holding(cell.hosts, path, "sh", "-c", script) as holding:
        assert holding.process.stdout.readline() == b"ready\n"
        holding.process.send_signal(number)
        out, err = holding.process.communicate(timeout=PATIENCE_S)
        assert (holding.process.returncode, out) == (5, b"cleaning\n")
        assert b"synod" not in err  # the shell may print a message about the killed sleep
    assert is_free(cell, path)


def test_ctrl_c_while_waiting(cell, path):
    """The exit code is 130, the command does not run, and the queue is empty."""
    with BlockingCell(cell.hosts) as client, client.lock(path):
        with Holding(cell.hosts, path, "echo", "ran") as waiting:
            wait_for(lambda: len(client.children(path)) == 2, "somebody who waits")
            waiting.process.send_signal(signal.SIGINT)
            out, err = waiting.process.communicate(timeout=PATIENCE_S)
            assert (waiting.process.returncode, out) == (130, b"")
            assert b"Traceback" not in err
        wait_for(lambda: len(client.children(path)) == 1, "an empty queue")


def test_options_may_follow_the_path(cell, path):
    """This holds up to the `--` before the command. Without `--`, a command that looks like an option is refused."""
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    done = synod("lock", path, "--cell", cell.hosts, "-E", "9", "--", "echo", "--cell", "x", cell=nobody)
    assert (done.returncode, done.stdout) == (0, "--cell x\n")
    assert synod("lock", "--try", path, "echo", "--", "x", cell=cell.hosts).stdout == "-- x\n"
    done = synod("lock", path, "--cell", cell.hosts, "echo", cell=nobody)
    assert (done.returncode, done.stdout) == (2, "")
    assert "expected COMMAND, got the option --cell. Nothing was run" in sentence(done.stderr)


# -- the end of `synod lock` itself ------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda n: n.name)
def test_the_command_is_killed_when_synod_lock_is_killed_or_stopped(cell, path, tmp_path, number):
    """All processes of a script end before the next client has the lock."""
    file = tmp_path / "trace"
    script = f"{sys.executable} -c '{STUBBORN}' {file} & wait; wait"
    options = ("--session-timeout", str(SESSION_TIMEOUT_S))
    with Holding(cell.hosts, path, "sh", "-c", script, options=options) as holding:
        try:
            wait_for(lambda: len(trace(file)["alive"]) > 3 or holding.process.poll() is not None, "a child that runs")
            holding.process.send_signal(number)
            with BlockingCell(cell.hosts) as client, client.lock(path, timeout=PATIENCE_S):
                passed = time.monotonic()
            seen = trace(file)
            assert float(seen["alive"][-1]) < passed
            assert seen == trace(file)
        finally:
            holding.process.kill()
            for pid in trace(file)["pid"]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)


def test_deleting_the_contender_ends_the_command(cell, path):
    """An operator can break a lock this way. The next client gets it at once, not after the session timeout."""
    with Holding(cell.hosts, path, "sh", "-c", "echo held; while :; do sleep 0.01; done") as holder:
        assert holder.process.stdout.readline() == b"held\n"
        with BlockingCell(cell.hosts) as client:
            [name] = client.children(path)
            client.delete(f"{path}/{name}")
        code, err = holder.wait()
        assert code == 3
        assert f"the command is being stopped: the lock {path} was lost: " in err


ANOTHER_USER = ("setpriv", "--reuid=65534", "--clear-groups")
"""Runs a command as `sudo` does: as a user whose processes a process without CAP_KILL may not signal."""


@pytest.mark.requires("root", "setpriv")
def test_a_command_that_cannot_be_stopped_is_not_reported_as_stopped(cell, path):
    """As for `synod lock PATH -- sudo COMMAND`: it warns, keeps the lock while the command runs, and waits for its end."""
    script = "echo held; read _"

    def next_message() -> bytes:
        with selectors.DefaultSelector() as selector:
            selector.register(holder.stderr, selectors.EVENT_READ)
            assert selector.select(PATIENCE_S), "no message came"
        return holder.stderr.readline()

    with subprocess.Popen(
        ["setpriv", "--bounding-set=-kill", *SYNOD, "lock", path, "--", *ANOTHER_USER, "sh", "-c", script],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(SYNOD_CELL=cell.hosts),
    ) as holder:
        assert holder.stdout.readline() == b"held\n"
        assert b"the command cannot be stopped if the lock is lost" in next_message()
        holder.terminate()
        assert b"SIGTERM did not reach the command" in next_message()
        assert not is_free(cell, path)
        with BlockingCell(cell.hosts) as client:
            client.delete(f"{path}/{client.children(path)[0]}")
        assert b"the command keeps running without the lock" in next_message()
        assert holder.poll() is None
        holder.stdin.close()
        assert holder.wait(PATIENCE_S) == 3


# -- the lease -------------------------------------------------------------------------------------------------


class Wire(threading.Thread):
    """A proxy between a client and a replica that can be cut: both connections stay open, and no data passes.

    Args:
        port: of the replica.
    """

    def __init__(self, port: int) -> None:
        super().__init__(daemon=True)
        self._target = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.hosts = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._sockets: list[socket.socket] = []
        self._is_cut = threading.Event()
        self._over = threading.Event()

    def cut(self) -> float:
        """Block all data from now on; return the time."""
        self._is_cut.set()
        return time.monotonic()

    def run(self) -> None:
        """Forward data in both directions."""
        while not self._over.is_set():
            for key, _ in self._selector.select(timeout=0.01):
                if self._is_cut.is_set():
                    time.sleep(0.005)  # avoids spinning: unread data keeps the sockets ready
                elif key.fileobj is self._listener:
                    self._join()
                else:
                    self._carry(key.fileobj, key.data)

    def _join(self) -> None:
        near, _ = self._listener.accept()
        far = socket.create_connection(("127.0.0.1", self._target))
        self._sockets += [near, far]
        self._selector.register(near, selectors.EVENT_READ, far)
        self._selector.register(far, selectors.EVENT_READ, near)

    def _carry(self, source: socket.socket, sink: socket.socket) -> None:
        data = b""
        with contextlib.suppress(OSError):
            data = source.recv(65_536)
            sink.sendall(data)
        if not data:
            self._selector.unregister(source)
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self.join()
        self._selector.close()
        for sock in (self._listener, *self._sockets):
            sock.close()


@contextlib.contextmanager
def stubborn(hosts: str, path: str, file: Path, *options: str) -> Iterator[Holding]:
    """A stubborn command that holds a lock; it is killed after the test."""
    options = ("--session-timeout", str(SESSION_TIMEOUT_S), *options)
    with Holding(hosts, path, sys.executable, "-c", STUBBORN, str(file), options=options) as holding:
        try:
            wait_for(lambda: len(trace(file)["alive"]) > 3 or holding.process.poll() is not None, "a command that runs")
            yield holding
        finally:
            for pid in trace(file)["pid"]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)


@pytest.mark.slow
def test_a_partitioned_holder_is_stopped_before_the_lock_passes(cell, path, tmp_path):
    """The command gets TERM, some time, and KILL, all before the next holder starts. Both use the same clock."""
    file = tmp_path / "trace"
    with Wire(cell.ports[0]) as wire, stubborn(wire.hosts, path, file, "-E", "9") as holding:
        with BlockingCell(cell.hosts) as client:
            lock = client.lock(path)
            assert not lock.acquire(blocking=False)
            cut = wire.cut()
            assert lock.acquire(timeout=PATIENCE_S)
            passed = time.monotonic()
            seen = trace(file)
            assert lock.fencing_token > int(seen["token"][0])
            lock.release()
        code, err = holding.wait()
        assert seen == trace(file), "the command still ran when the next client had the lock"
        last, term = float(seen["alive"][-1]), float(seen["term"][0])
        assert last < passed
        assert last < cut + SESSION_TIMEOUT_S
        assert term < last, "it was killed without a TERM before"
        assert code == 9
        assert f"the lease on {path} could not be renewed, so the command is being stopped" in err
        assert "Traceback" not in err


@pytest.mark.slow
def test_the_command_is_stopped_when_the_whole_cell_is_silent(cell, path, tmp_path):
    """With all replicas stopped, only the local clock shows the end of the lease. The command ends in bounded time."""
    file = tmp_path / "trace"
    cell.wait_settled()
    with stubborn(cell.hosts, path, file) as holding, paused(cell, 0, 1, 2):
        stopped = time.monotonic()
        wait_for(lambda: trace(file)["term"], "TERM")
        code, err = holding.wait()
        ended = time.monotonic()
        seen = trace(file)
        assert float(seen["alive"][-1]) < stopped + SESSION_TIMEOUT_S
        assert float(seen["term"][0]) < float(seen["alive"][-1])
        assert code == 3
        assert ended < stopped + SESSION_TIMEOUT_S + 10
        assert (
            err.splitlines()[0] == f"synod: the lease on {path} could not be renewed, so the command is being stopped"
        )
        assert "Traceback" not in err
    cell.wait_settled()
    assert locked(cell, path, "true").returncode == 0


@pytest.mark.slow
def test_children_of_the_command_are_stopped_too(cell, path, tmp_path):
    """They may write to the protected resource too, so the whole process group is stopped."""
    file = tmp_path / "trace"
    script = f"{sys.executable} -c '{STUBBORN}' {file} & wait; wait"
    with Wire(cell.ports[0]) as wire:
        options = ("--session-timeout", str(SESSION_TIMEOUT_S))
        with Holding(wire.hosts, path, "sh", "-c", script, options=options) as holding:
            try:
                wait_for(lambda: len(trace(file)["alive"]) > 3, "a child that runs")
                cut = wire.cut()
                assert holding.wait()[0] == 3
                with BlockingCell(cell.hosts) as client, client.lock(path, timeout=PATIENCE_S):
                    passed = time.monotonic()
                assert float(trace(file)["alive"][-1]) < min(passed, cut + SESSION_TIMEOUT_S)
            finally:
                for pid in trace(file)["pid"]:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("how", ["TERM", "KILL", "lost"])
def test_processes_in_groups_of_their_own_are_stopped_too(cell, path, tmp_path, how):
    """coreutils' `timeout` gives its command a process group, and `setsid` a session. Both end before the lock passes."""
    files = [tmp_path / "timeout", tmp_path / "setsid"]
    jobs = [f"sh -c 'echo $$ >{file}.new; mv {file}.new {file}; exec sleep 600'" for file in files]
    script = f"(setsid {jobs[1]} &); timeout 600 {jobs[0]}; echo over"
    with Holding(cell.hosts, path, "sh", "-c", script, options=("--session-timeout", "2")) as holding:
        wait_for(lambda: all(file.exists() for file in files), "both jobs")
        pids = [int(file.read_text()) for file in files]
        try:
            with BlockingCell(cell.hosts) as client:
                if how == "lost":
                    client.delete(f"{path}/{client.children(path)[0]}")
                    assert holding.wait()[0] == 3
                else:
                    holding.process.send_signal(getattr(signal, f"SIG{how}"))
                with client.lock(path, timeout=PATIENCE_S):
                    assert [has_ended(pid) for pid in pids] == [True, True]
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def test_a_signal_reaches_processes_in_other_groups_through_the_command_only(cell, path, tmp_path):
    """`timeout` and a `synod lock` below this one pass it on. Many programs take a second one for "end without cleaning up"."""
    job = "import signal, sys; [print(int(signal.sigwait({2, 10, 15}))) for _ in range(2)]"
    script = f"""
import signal, subprocess, sys
ends = {{signal.SIGINT, signal.SIGUSR1}}
signal.pthread_sigmask(signal.SIG_BLOCK, {{*ends, signal.SIGTERM}})
job = subprocess.Popen([sys.executable, "-c", {job!r}], start_new_session=True, stdout=subprocess.PIPE, text=True)
open({str(tmp_path / "ready")!r}, "w").close()
signal.sigwait({{signal.SIGINT}})
open({str(tmp_path / "told")!r}, "w").close()
signal.sigwait({{signal.SIGUSR1}})  # `synod lock` has done all that it does for the first one
job.send_signal(signal.SIGTERM)
job.send_signal(signal.SIGUSR1)
print(sorted(job.communicate()[0].split()))
"""
    with Holding(cell.hosts, path, sys.executable, "-c", script) as holding:
        wait_for((tmp_path / "ready").exists, "the command")
        holding.process.send_signal(signal.SIGINT)
        wait_for((tmp_path / "told").exists, "the signal")
        holding.process.send_signal(signal.SIGUSR1)
        assert holding.process.communicate(timeout=PATIENCE_S)[0].decode() == "['10', '15']\n"


def test_background_jobs_of_the_command_end_at_ctrl_c(cell, path, tmp_path):
    """A shell makes such jobs ignore SIGINT, so they would still write when the next holder starts."""
    file = tmp_path / "pid"
    script = f"sleep 600 & echo $! >{file}.new; mv {file}.new {file}; wait"
    with Holding(cell.hosts, path, "sh", "-c", script) as holding:
        wait_for(file.exists, "a job in the background")
        holding.process.send_signal(signal.SIGINT)
        assert holding.wait()[0] == 130
        assert has_ended(int(file.read_text()))


def test_synod_lock_ends_when_it_adopts_the_processes_of_its_command(cell, path):
    """As process 1 of a container, it is the parent of orphans; the ended ones must not keep the lock."""
    adopting = "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0); os.execvp(sys.argv[1], sys.argv[1:])"
    process = subprocess.Popen(
        [sys.executable, "-c", adopting, *SYNOD, "lock", path, "--", "sh", "-c", "sleep 600 & echo started; wait"],
        stdout=subprocess.PIPE,
        env=clean_environment(SYNOD_CELL=cell.hosts),
    )
    with process:
        try:
            assert process.stdout.readline() == b"started\n"
            process.terminate()
            assert process.wait(PATIENCE_S) == 128 + signal.SIGTERM
        finally:
            process.kill()


def test_the_lock_survives_the_loss_of_a_replica(cell, path, tmp_path):
    """The client connects to another replica, and the command continues."""
    cell.wait_settled()
    go = tmp_path / "go"
    leader = cell.wait_leader()
    hosts = ",".join(f"127.0.0.1:{port}" for port in cell.ports)
    with Holding(hosts, path, "sh", "-c", f"echo held; while ! test -e {go}; do sleep 0.01; done; exit 4") as holder:
        assert holder.process.stdout.readline() == b"held\n"
        cell.processes.kill(leader)
        cell.wait_leader()
        with BlockingCell(hosts) as client:
            assert not client.lock(path).acquire(blocking=False)
        go.touch()
        assert holder.wait() == (4, "")
    cell.wait_settled()
