"""The supervisor of one machine: a thread that takes the steps of `_steps`, and owns the replica's process.

The replica is a child process, so an application that blocks or crashes causes no election. It logs to the command's
stderr, which a service manager rotates, whereas a file would grow without limit. Instances start when the replica
votes, so readiness also means that the next machine may stop, even without volumes.

Some machines are ready without a vote, as soon as the cell has a leader: an unlisted machine, a listed machine whose
seat another member holds, and a learner that waits for a voter's list. While a replica that has exited is restarted,
the instances keep running, and use the other replicas.

`--restore` counts only when a cell begins. A restored machine that still has the option warns until the deadline of the
secret. If the path, the list or the secret has changed since, it logs that the option has no effect.
"""

import contextlib
import json
import logging
import os
import threading
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from synod.base import ConfigError, NoSpace, SynodError, UserError, parse_toml
from synod.base._internal import MACHINE_VARIABLE
from synod.certs import Keyring, is_superseded
from synod.processes import ChildProcess, stop_all
from synod.runtime import platform
from synod.runtime.durable import write_file
from synod.runtime.full_disk import FREE_SPACE, full_disk_advice, is_out_of_space
from synod.runtime.paths import path_exists

from ._clone import CloneCheck
from ._directory import DATA_DIR, SYNOD, Directory, child_environment, local_http, port_obstacle, unlock_directory
from ._list import Entry, entries_in, find_self, parse_list
from ._one_cell import Lookout, rival_warning, rivals, short_list_warning
from ._steps import CLOCK_BEHIND, choose_step
from ._survey import Surveyor
from ._view import Step, View, names

logger = logging.getLogger("synod.machine")

ROUND_S: Final = 0.1
"""Pause between two rounds. It grows to `ROUND_S_MAX` while the reason to wait stays the same."""
ROUND_S_MAX: Final = 1.0

WATCH_S: Final = 10.0
"""Pause between the rounds of a machine that votes. In between, it only asks its own replica for rejected callers."""
WARN_AGAIN_S: Final = 600.0

PATIENCE_S: Final = 2.0
"""A reason to wait is logged when it has held for this long. Elections and restarts pass sooner."""
REPEAT_S: Final = 60.0

RESOLVE_S: Final = 30.0
"""How long a machine waits for names that do not resolve, before it assumes that none of them is its own. Kubernetes caches a
missing record for this long."""

RETRY_S: Final = 0.5
"""Pause after the replica has exited, or a round has failed. It doubles up to `RETRY_S_MAX` until the replica votes."""
RETRY_S_MAX: Final = 15.0

STOPPABLE_S: Final = 10.0
"""Longest wait at shutdown for the cell to be able to do without this replica."""
ELECTION_S: Final = 2.0
"""Longest wait at shutdown for a leader. A cell that has none by then loses nothing when this replica stops."""
STOP_S: Final = 10.0
"""Time after which a replica that does not exit is killed."""
RESCUE_S: Final = 300.0
"""The same for a replica whose directory is lost. It saves its data from memory before it exits, which may be the last copy.
The systemd unit allows 330 s."""


class Machine:
    """Runs this machine's replica, if the machine is listed, and gets it a vote in the cell.

    Args:
        entries: the machines that vote, as `a,b,c` or as a sequence.
        keyring: the cell's secrets.
        data_dir: None uses `SYNOD_DATA_DIR`, or else `./synod-data`.
        restore: the backup from which a new cell begins.
        settings: `section.key=value` overrides of the replica's config.

    Attributes:
        hosts: the client addresses of the listed machines.
        waits_for: the latest reason why the machine is not ready.

    Raises:
        UserError: the list is invalid.
    """

    def __init__(
        self,
        entries: str | Sequence[str],
        keyring: Keyring,
        *,
        data_dir: str | Path | None = None,
        restore: str | Path | None = None,
        settings: Sequence[str] = (),
    ) -> None:
        self._listed = parse_list(entries if isinstance(entries, str) else ",".join(entries))
        self.hosts = ",".join(entry.address("client") for entry in self._listed)
        self.waits_for = "the machine has not asked the others yet"
        self.data_dir = Path(data_dir or os.environ.get("SYNOD_DATA_DIR") or DATA_DIR).absolute()
        self._backup_failure = self.data_dir / "backup-failure"
        self._keyring = keyring
        self._backup = None if restore is None else "-" if restore == "-" else str(Path(restore).absolute())
        self._settings = settings
        purpose = [keyring.signer.cell_id, self.hosts, self._backup or ""]
        self._directory = Directory(self.data_dir, keyring, purpose)
        self._surveyor = Surveyor(keyring)
        self._clone_check = CloneCheck(self._surveyor.status_at)
        self._lookout = Lookout()
        self._warned_at: dict[str, float] = {}
        self._login: tuple[Path, str] | None = None
        self._me: Entry | None = None
        self._unresolved: list[Entry] = []
        self._replica: ChildProcess | None = None
        self._lock: int | None = None  # the descriptor that locks the directory
        self._is_loaded = False  # whether `_directory.disk` is what the stopped replica has left
        self._was_blank = False  # whether the disk has been without data since the replica last voted
        self._retry_s = RETRY_S
        self._began = self._waits_since = self._say_at = self._start_at = time.monotonic()
        self._failure: SynodError | None = None
        self._thread: threading.Thread | None = None
        self._settled, self._stopping, self._hurried = threading.Event(), threading.Event(), threading.Event()

    @property
    def own_client(self) -> str | None:
        """The client address of this machine's replica; None if the machine is not listed."""
        return None if self._me is None else self._me.address("client")

    @property
    def own_replica(self) -> tuple[int, str] | None:
        """This machine's position in the sorted list, and its replica's local HTTP address; None if the machine is not listed."""
        return None if self._me is None else (self._listed.index(self._me), local_http(self._me))

    def is_named(self, name: str) -> bool:
        """Whether an entry of the list, spelled as it was given, is this machine."""
        return self._me in entries_in(name)

    def report_backup(self, failure: str) -> None:
        """Let the replica report why this machine's backups fail. An empty string ends the report."""
        with contextlib.suppress(OSError):  # the replica itself reports a data directory that is full or lost
            if failure:
                write_file(self._backup_failure, failure.encode(errors="replace"))
            else:
                self._backup_failure.unlink(missing_ok=True)

    def start(self) -> None:
        """Lock the data directory, and start the supervisor's thread.

        Raises:
            DirectoryInUse: another process has locked the directory.
            UserError: the directory cannot be written, or several entries of the list are this machine.
        """
        self._look_for_self()
        lock = self._lock = self._directory.lock()
        self.report_backup("")  # the command may no longer have --backups
        if warning := platform.production_warning():
            logger.warning("%s", warning)
        self._thread = threading.Thread(target=self._run, args=(lock,), name="synod-machine", daemon=True)
        self._thread.start()

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Wait until the replica votes, or until it is clear that this machine runs none. Returns whether that is so.

        Raises:
            UserError: the machine cannot go on, for example because the backup is unusable.
        """
        is_settled = platform.interruptibly(self._settled.wait, timeout)
        if self._failure is not None:
            raise self._failure
        return is_settled

    def keep_login(self, contents: str) -> Path:
        """Write the instances' login to the data directory, now and whenever it is deleted. Returns its path."""
        path = self.data_dir / "client.toml"
        write_file(path, contents)
        self._login = path, contents
        return path

    def hurry(self) -> None:
        """Let `stop` end the replica even if the cell needs it. A signal handler may call this."""
        self._hurried.set()

    def stop(self) -> None:
        """Stop the replica once the cell can do without it, or after `STOPPABLE_S`, and release the directory."""
        self._stopping.set()
        if self._thread is not None:
            platform.join_thread(self._thread)

    # -- rounds ----------------------------------------------------------------------------------------------

    def _run(self, lock: int) -> None:
        """The thread. It starts the replica itself, because the kernel ends a child with the thread that started it."""
        try:
            while not self._stopping.is_set() and self._failure is None:
                try:
                    self._pause(self._round())
                except Exception as failure:  # noqa: BLE001 -- a replica that serves must not end with a failed round
                    self._round_failed(failure)
            self._wait_until_stoppable()
        finally:
            self._stop_replica()
            unlock_directory(lock)

    def _round(self) -> Step:
        """Look, and take one step."""
        if self._me is None:
            self._look_for_self()
        if self._unresolved and time.monotonic() < self._began + RESOLVE_S:
            step = Step("wait", f"{self._unresolved[0]} does not resolve yet, and may be the name of this machine")
            self._say(step)
            return step
        self._check_replica()
        view, leader = self._look()
        self._check_restore(view)
        if view.disk is not None and view.own is not None:
            for rival in rivals(view):
                self._surveyor.introduce(view.disk.entry, to=rival)
        step = choose_step(view)
        if self._directory.loss and view.members is None:
            step = Step(
                "wait",
                f"{self._directory.loss}. This machine creates no new cell, and rejoins when the other machines have a "
                "majority. If their data is lost too, delete nothing, and follow docs/operations/recovery.md.",
            )
        if step.action == "wait":
            self._stop_replica()
        elif step.action == "halt":
            self._stop_replica()
            self._directory.halt(names(sorted(rivals(view))))
        elif step.action == "serve":
            self._start_replica()
        elif step.action == "format":
            self._format_first(step)
        else:
            step = self._change_members(step, view, leader)
        if step.action == "serve" and step.is_ready:
            self._announce_new_cell()
            self._warn(rival_warning(view), short_list_warning(view), self._restore_warning())
            if view.own is not None and view.own.is_serving:
                self._erase_refused()
        self._say(step)
        if step.is_ready:
            self._retry_s = RETRY_S
            self._settled.set()
        return step

    def _erase_refused(self) -> None:
        """Delete the old data that a replaced disk has left, when its time has come."""
        try:
            if erased := self._directory.erase_refused(time.time()):
                logger.info("deleted %s, the data that the cell replaced more than a day ago", erased)
        except OSError as failure:
            self._warn(f"cannot delete old data that may contain deleted records: {failure}. Delete it yourself")

    def _pause(self, step: Step) -> None:
        """Wait for the next round. After a final step, that is when the replica has exited, or a rival may exist."""
        self._stopping.wait(min(max(ROUND_S, (time.monotonic() - self._waits_since) / 20), ROUND_S_MAX))
        self._renew_login()
        began = asked_at = time.monotonic()
        while step.is_final and not self._stopping.wait(ROUND_S_MAX if self._replica is None else 2 * ROUND_S):
            self._renew_login()
            if self._unresolved or (self._replica is not None and not self._replica.is_running):
                return
            disk, now = self._directory.disk, time.monotonic()
            if self._replica is not None and disk is not None and now >= asked_at + ROUND_S_MAX:
                is_due, asked_at = now >= began + WATCH_S or self._lookout.sees_rival, now
                if is_due or self._surveyor.has_callers(disk.entry, local_http(disk.entry)):
                    return

    def _renew_login(self) -> None:
        """Write the login again if it is gone: no instance could start, although the replica has been replaced."""
        if self._login is None or self._lock is None:
            return
        path, contents = self._login
        with contextlib.suppress(OSError, SynodError):  # this is retried, and an instance reports the missing file
            if not path_exists(path):
                self._directory.renew_lock(self._lock)
                write_file(path, contents)

    def _round_failed(self, failure: Exception) -> None:
        if isinstance(failure, ConfigError) and not self._settled.is_set():
            self._failure = failure
            self._settled.set()
            return
        if isinstance(failure, SynodError | OSError):
            is_full = isinstance(failure, NoSpace) or is_out_of_space(failure)
            cure = f"Trying again. {FREE_SPACE} outside {self.data_dir}." if is_full else self._cure()
            self.waits_for = f"cannot run the replica: {str(failure).rstrip('.')}. {cure}"
            logger.error("%s", self.waits_for)
        else:
            logger.error("a bug in synod: a round of the supervisor failed; retrying", exc_info=failure)
        self._stopping.wait(self._back_off())

    def _look_for_self(self) -> None:
        self._me, self._unresolved = find_self(self._listed)
        if self._me is not None:
            logger.info("this machine is %s; it keeps its replica in %s", self._me, self.data_dir)

    def _look(self) -> tuple[View, str]:
        """Return what this machine sees, and the leader's HTTP address."""
        directory, is_running = self._directory, self._replica is not None
        is_clone = self._is_clone()
        addresses = {entry: entry.address("http") for entry in (*self._listed, *self._lookout.callers)}
        running = directory.disk.entry if is_running and directory.disk is not None else None
        if running is not None:
            addresses[running] = local_http(running)
        found = self._surveyor.survey(addresses, directory.disk, is_patient=self._settled.is_set())
        own = None if running is None else found.reports.pop(running, None)
        if own is not None:
            directory.note(own)
        view = View(
            listed=self._listed,
            me=self._me,
            disk=directory.disk,
            is_running=is_running,
            is_clone=is_clone,
            own=own,
            reports=found.reports,
            silent=found.silent,
            strangers=found.strangers,
            members=found.members,
            obstacle="" if is_running or self._me is None else port_obstacle(self._me),
            no_new_cell=_why_no_new_cell(self._keyring, time.time()),
            secret_id=self._keyring.signer.cell_id,
            is_before_deadline=time.time() < _deadline(self._keyring),
            halted_by=directory.halted_by(),
            fingerprint=self._keyring.signer.fingerprint,
            directory=str(self.data_dir),
        )
        return self._lookout.completed(view), found.leader

    def _is_clone(self) -> bool:
        """A machine without data is no clone: it may be a replacement that waits for its predecessor to stop."""
        disk = self._directory.disk
        if disk is None or not disk.has_data or disk.entry != self._me:
            return False
        return self._clone_check.is_clone(disk, is_running=self._replica is not None, now_s=time.monotonic())

    def _check_restore(self, view: View) -> None:
        """Refuse to start with `--restore` in a cell that would serve other data than was asked for.

        Raises:
            ConfigError: the directory or the listed machines have a cell that began empty, or that is to be replaced.
        """
        if self._backup is None or self._settled.is_set():
            return
        disk, members, secret_id = view.disk, view.members, view.secret_id
        cells = {}
        if disk is not None and (disk.has_data or disk.cell.origin):
            cells[f"{self.data_dir} holds"] = disk.cell
        if members is not None:
            cells["the listed machines run"] = members.cell
        for found, cell in cells.items():
            if not cell.restored_from:
                which = "a cell that did not begin from a backup"
            elif is_superseded(cell.id, by=secret_id):
                which = "the cell of an earlier secret"
            else:
                continue
            raise ConfigError(
                f"cannot restore {self._backup}, because {found} {which}. Nothing was changed. To restore it, stop "
                "all machines, move their data directories aside, and use a new secret from `synod secret "
                "--for-restore`. To keep the present cell, remove --restore."
            )

    def _announce_new_cell(self) -> None:
        """Say how the cell began, if the replica now votes for the first time, and as a first member."""
        disk, was_blank, self._was_blank = self._directory.disk, self._was_blank, False
        if not was_blank or disk is None or disk.generation > 0:
            return
        if disk.cell.restored_from:
            logger.warning(
                "the cell was restored from %s. Later writes are missing, and their sequence numbers are issued again. "
                "If --restore is left over from an earlier recovery, the cell has been rolled back: stop all machines, "
                "and check why %s was empty.",
                self._backup or "a backup",
                self.data_dir,
            )
        else:
            logger.warning(
                "the machines have created a new, empty cell, and this one keeps its data in %s. If you expected "
                "existing data, stop all machines, and check their --data-dir or SYNOD_DATA_DIR, working directory "
                "and mounts.",
                self.data_dir,
            )

    def _restore_warning(self) -> str:
        if self._backup is None or time.time() >= _deadline(self._keyring):
            return ""
        return (
            "--restore is still set. Remove it now that the cell runs: if all machines start with empty directories "
            f"before the secret's deadline, they roll the cell back to {self._backup}."
        )

    def _warn(self, *risks: str) -> None:
        """Log the risks to a machine that serves, each at most once in `WARN_AGAIN_S`."""
        now = time.monotonic()
        self._warned_at = {risk: at for risk, at in self._warned_at.items() if now < at + WARN_AGAIN_S}
        for risk in risks:
            if risk and risk not in self._warned_at:
                self._warned_at[risk] = now
                logger.warning("%s", risk)

    def _say(self, step: Step) -> None:
        """Log a result or a mismatch immediately, and any other reason to wait when it persists."""
        now = time.monotonic()
        if step.text != self.waits_for:
            self.waits_for, self._waits_since = step.text, now
            is_urgent = step.is_ready or step.is_mismatch or step.action in ("format", "halt")
            self._say_at = now if is_urgent else now + PATIENCE_S
        if now >= self._say_at:
            self._say_at = float("inf") if step.is_final else now + REPEAT_S
            logger.log(logging.INFO if step.is_final or step.action == "format" else logging.WARNING, "%s", step.text)

    # -- steps -----------------------------------------------------------------------------------------------

    def _format_first(self, step: Step) -> None:
        config: dict[str, Any] = {
            "id": step.id,
            "cell_id": self._keyring.signer.cell_id,
            "peers": [{"id": id_, "address": entry.address("peer")} for id_, entry in enumerate(self._listed, 1)],
        }
        if self._backup is None:
            config["began_with"] = {"clock": True}  # so fencing tokens are higher than those of any earlier cell
        try:
            self._format(config, generation=0, origin=None, backup=self._backup)
        except UserError as failure:
            raise ConfigError(f"cannot begin a cell: {failure}") from failure

    def _change_members(self, step: Step, view: View, leader: str) -> Step:
        """Ask the leader for the step. Returns the step, or else why it was not taken."""
        assert view.members is not None
        request: dict[str, Any] = {"id": step.id, "generation": view.members.generation}
        if step.action == "promote":
            self._start_replica()
        else:
            assert self._me is not None
            request |= {"address": self._me.address("peer"), **{at: self._me.address(at) for at in ("client", "http")}}
        answer = self._surveyor.change(leader, step.action, request)
        if isinstance(answer, str):
            return Step("wait", step.text if step.action == "promote" else f"{step.text}: {answer}")
        if step.action != "promote":
            logger.info("%s", step.text)
            if step.advice:
                logger.warning("%s", step.advice)
            config = parse_toml(answer["config"])
            self._format(config, generation=answer["generation"], origin=view.members.cell.origin, backup=None)
        return step

    def _format(self, config: dict[str, Any], *, generation: int, origin: str | None, backup: str | None) -> None:
        assert self._me is not None
        assert self._replica is None
        self._is_loaded = False
        kept = self._directory.format(self._me, config, generation=generation, origin=origin, backup=backup)
        if kept is not None:
            logger.warning(
                "the cell has replaced the disk of this machine; its old data is now in %s and can be deleted. If that "
                "data belongs to this cell, it is deleted automatically after a day",
                kept,
            )
        self._start_at = 0.0
        self._check_replica()
        self._start_replica()

    # -- the replica's process -------------------------------------------------------------------------------

    def _check_replica(self) -> None:
        """Notice that the replica has exited, and read what a stopped replica has left on the disk."""
        if self._replica is not None and not self._replica.is_running:
            code = self._replica.poll()
            was_stopped = code is not None and code <= 0  # it exits with 0 after SIGTERM
            advice = "A signal stopped it. It restarts unless this machine is stopping too."
            if self._replica.oom_kill:
                advice = f"{self._replica.oom_kill}."
            logger.warning("the replica exited with code %s. %s", code, advice if was_stopped else self._cure())
            self._replica, self._is_loaded = None, False
            self._start_at = time.monotonic() + self._back_off()
        if not self._is_loaded:
            if self._lock is not None:
                self._directory.renew_lock(self._lock)
            self._directory.load()
            self._is_loaded = True
            disk = self._directory.disk
            self._was_blank |= disk is None or not disk.has_data
            if self._backup and disk is not None and disk.has_data and disk.is_outdated and disk.cell.restored_from:
                logger.warning(
                    "--restore has no effect, because %s holds data. To restore the backup, follow "
                    "docs/operations/recovery.md.",
                    self.data_dir,
                )

    def _start_replica(self) -> None:
        if self._replica is None and time.monotonic() >= self._start_at and not self._stopping.is_set():
            config = str(self._directory.write_config())
            command = [*SYNOD, "serve", config, *(f"--set={each}" for each in self._settings)]
            listed = [] if self._me is None else [entry.address("peer") for entry in self._listed]
            told = {"list": listed, "deadline": _deadline(self._keyring), "restores": self._backup is not None}
            told |= {"new_secret": self._keyring.rotates_to, "backup_failure": str(self._backup_failure)}
            environment = child_environment() | {MACHINE_VARIABLE: json.dumps(told)}
            self._replica = ChildProcess(command, None, environment=environment)

    def _stop_replica(self) -> None:
        if self._replica is not None:
            stop_all([self._replica], RESCUE_S if self._directory.is_data_gone() else STOP_S)
            self._replica, self._is_loaded = None, False

    def _wait_until_stoppable(self) -> None:
        disk = self._directory.disk
        if self._replica is None or disk is None or not disk.has_data:
            return
        began = led_at = time.monotonic()
        is_said = False
        while not self._hurried.is_set():
            is_stoppable = self._surveyor.is_stoppable(local_http(disk.entry))
            now = time.monotonic()
            led_at = led_at if is_stoppable is None else now
            if is_stoppable or now >= led_at + ELECTION_S:
                return
            if now >= began + STOPPABLE_S:
                logger.warning("stopping the replica although the cell has no quorum without it")
                return
            if not is_said:
                logger.info(
                    "waiting up to %g s until the cell has a majority without this replica. A further signal ends the "
                    "wait.",
                    STOPPABLE_S,
                )
                is_said = True
            self._hurried.wait(ROUND_S)

    def _back_off(self) -> float:
        pause_s, self._retry_s = self._retry_s, min(2 * self._retry_s, RETRY_S_MAX)
        return pause_s

    def _cure(self) -> str:
        if advice := full_disk_advice(self.data_dir):
            return f"Trying again. {advice}"
        return (
            f"Trying again. If the disk is damaged and the other machines have a majority, stop this one and move "
            f"{self.data_dir} aside. Do not use `synod member replace`: the machine does that itself."
        )


def _deadline(keyring: Keyring) -> float:
    """Return the time from which none of the secrets can create a cell, however a rotation ends."""
    return max((secret.deadline for secret in keyring.secrets if secret.made < secret.deadline), default=0.0)


def _why_no_new_cell(keyring: Keyring, now: float) -> str:
    """Return why the secret may not create a cell, as a part of a sentence; empty if it may."""
    secret = keyring.signer
    if keyring.may_create_cell(now):
        return ""
    if len(keyring.secrets) > 1:
        return "the secret is being rotated"
    if now < secret.made < secret.deadline:
        return CLOCK_BEHIND
    return (
        f"this secret could begin a cell only until {datetime.fromtimestamp(secret.deadline, UTC):%Y-%m-%d %H:%M} UTC"
    )
