"""`synod install`: turn this machine into a replica that systemd runs, from one of the files that `synod init` writes.

The command can be interrupted at any point, also by a power failure, and run again. All checks come before the first write, and
the config is written after the data directory. A config without data therefore means that the data was lost, and a replica that
lost its data must not vote as if it had never voted.

A run with a renewed certificate keeps edits to the systemd unit, and a stopped service stays stopped. To regenerate the
unit, delete it first. A file from `synod member move` or `synod restore` also replaces the config, and the previous
config is kept as `replica.toml.old`.
"""

import errno
import hashlib
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Final

import click

from synod.base import UserError, is_loopback, parse_toml, text_of
from synod.certs import (
    MOVES,
    CertError,
    Files,
    backup_in,
    certificates_in,
    load,
    read_pem,
    replica_uri,
    unpacked,
)
from synod.runtime.durable import delete_file, make_directory, rename, sync_existing, sync_name, write_file
from synod.runtime.files import read_file
from synod.runtime.paths import is_directory, path_exists
from synod.tools.common import raise_on_signals
lazy from synod.core.storage import IDENTITY, RealFileSystem, load_identity
lazy from synod.server import Config, listening_socket, load_config
lazy from synod.tools.backup import begin_replica

from ._certs import MANUAL_INSTALL_HINT
from ._data_dir import CONFIG, ETC, USER, format_replica, give_away
from ._options import Command, argument, flag, option
from ._output import print_error
from ._text import format_list

UNIT: Final = Path("/etc/systemd/system/synod.service")

SYSTEMD_RUNS: Final = Path("/run/systemd/system")

CLOCKS_DIFFER: Final = timedelta(days=1)
"""Largest error of a clock that `synod certs` works with: it lets each certificate begin a day ago."""

HIDDEN: Final = (Path("/home"), Path("/root"), Path("/run/user"))
"""Directories that `ProtectHome` hides from the service, whatever their permissions."""

UNFINISHED: Final = ".unfinished"
"""An empty file in `/etc/synod` while a new replica is installed. Without it, a renewal leaves the service as it is."""

MARK: Final = "Description=A replica of a synod cell\n"
"""The line of a unit that shows that this command wrote it."""

SERVICE: Final = """\
[Unit]
Description=A replica of a synod cell
Wants=network-online.target
After=network-online.target
# Retry without limit: a full disk, a missing mount or a clock that is behind may be temporary.
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
ExecStart={command}
# The shell's built-in kill: small systems have no /bin/kill.
ExecReload=/bin/sh -c "kill -HUP $MAINPID"
Restart=on-failure
# A reload within the first second of a start, before the replica handles the signal, ends it.
RestartForceExitStatus=SIGHUP
RestartSec=2
# 1: the cell has removed this replica; 2: the config cannot be used.
RestartPreventExitStatus=1 2
# A replica reads its whole log before it serves, which can take minutes.
TimeoutStartSec=infinity
LimitNOFILE=65536

CapabilityBoundingSet=
LockPersonality=yes
MemoryDenyWriteExecute=yes
NoNewPrivileges=yes
PrivateDevices=yes
PrivateTmp=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHome=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
ProtectSystem=strict
# The dash lets the service start without the directory, so that the replica itself reports that it is missing.
ReadWritePaths={data}
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged
SystemCallErrorNumber=EPERM
UMask=0077

[Install]
WantedBy=multi-user.target
"""


@click.command("install", cls=Command)
@argument("file", "FILE", "this machine's .tar file, created by `synod init`")
@flag("--no-service", about="only install the files, for machines without systemd")
@option("--root", default="/", hidden=True)
def install_command(file: str, no_service: bool, root: str) -> None:
    """Install a replica as a systemd service.

    Creates the system user, the files in /etc/synod, the data directory and the service. It is safe to run again: with
    a file from `synod certs renew`, it replaces only the certificate.

    The exit code is also 2 if the replica was installed but its service does not start.

    Example: sudo synod install synod.tar
    """
    install(Path(file), Path(root), service=not no_service)


def install(file: Path, root: Path, *, service: bool) -> None:
    """Install a replica.

    Args:
        file: that `synod init` made for this machine.
        root: of all paths that are written. Users are created, owners changed and services started only if it is `/`.
        service: whether to create a systemd service.

    Raises:
        UserError: the machine or the file cannot be used; the text says why, and what was changed.
    """
    if file.suffix == ".edge":
        raise UserError(
            f"{file} is the file of an edge site, which runs together with your application. Nothing was changed. Use "
            "deploy/edge/shop.service as its systemd unit; see docs/operations/edge-sites.md."
        )
    files = dict(unpacked(file))
    moves = files.pop(MOVES, None) is not None
    is_system = root == Path("/")
    if is_system and os.geteuid() != 0:
        raise UserError(
            f"install needs root to write to {ETC} and create a user. Nothing was changed. Run it with sudo."
        )
    if service and is_system and not path_exists(SYSTEMD_RUNS):
        raise UserError("systemd is not running on this machine. Nothing was changed. Use --no-service.")
    if service and is_system:
        _check_readable()
    etc = _in_root(root, ETC)
    known = _config_in(etc / CONFIG)
    if not known and CONFIG not in files:
        raise UserError(
            f"{file} has no config, and {etc / CONFIG} is missing. Nothing was changed. If this replica lost its "
            "data, run `synod member replace ID --bundle DIR` where you ran `synod init`, and install the new "
            f"file. If it runs here with a config in another location, {MANUAL_INSTALL_HINT}. If it is joining a "
            "cell, first save the output of `synod member add` as its config. If the cell has never run, `synod "
            "certs replica ID HOST` writes a file that includes the config."
        )
    backup = backup_in(file)
    starts_from_backup = _starts_from_backup(known, files.get(CONFIG, ""))
    has_moved = moves and _has_moved(known, files.get(CONFIG, ""), etc)
    is_new = not known or starts_from_backup or has_moved or _is_readmitted(known, files.get(CONFIG, ""))
    unit = _in_root(root, UNIT)
    stop = f"sudo systemctl stop {unit.stem} && " if path_exists(unit) else ""
    source = file if is_new else etc / CONFIG
    config = _load_checked(file, files if is_new else {**files, CONFIG: known}, stop, source=source)
    if not is_new or has_moved:
        _check_newer(file, files, etc)
    data = _in_root(root, Path(config.data_dir))
    if not is_new or has_moved:
        _check_installed(config, unit, data, service=service, is_system=is_system)
    had_data = not is_new and (
        config.configuration.holds(config.id, config.incarnation) or _is_installed(known, files.get(CONFIG, ""), etc)
    )
    has_data = _has_own_data(config, data, stop, had_data=had_data)
    if moves and not has_data:
        raise UserError(
            f"replica {config.id} is moving to this machine, but its data is not in {data}. Nothing was changed. "
            "Stop the replica on its old machine, copy its data directory here, and run this command again."
        )

    if (
        not has_data
        and backup is None
        and config.begins_at
        and config.configuration.holds(config.id, config.incarnation)
    ):
        raise UserError(
            f"replica {config.id} must start from a backup, but {file} does not contain it. Nothing was changed. "
            "Run `synod restore BACKUP --bundle DIR` where you ran `synod init` to write new files for all "
            "machines."
        )

    if is_system and not known and not has_data:
        _check_unused(config)
    if service:
        unit_text(config.data_dir)  # refuses an unusable path before the first write
    owner = _service_user(config.data_dir) if is_system else None
    if not has_data:
        if is_system and stop:
            _run("systemctl", "stop", unit.name)  # it may still run, although its data was deleted
        if backup is None:
            format_replica(config, str(data))
        else:
            begin_replica(str(file), replace(config, data_dir=str(data), tls=None), part=backup, warn=print_error)
    if owner is not None:
        give_away(data, owner)
    make_directory(etc)
    if owner is not None:
        _let_in(etc, owner)
    unfinished = etc / UNFINISHED
    if is_new:
        _write(unfinished, "", owner)
    is_begun = path_exists(unfinished)
    if starts_from_backup or has_moved:
        _write(etc / f"{CONFIG}.old", known, owner)
    _write_certificate(etc, files, owner)
    if is_new:
        _write(etc / CONFIG, files[CONFIG], owner)  # after the other files: it marks a complete installation
    if moves and CONFIG in files:
        _write(etc / MOVES, _digest(files[CONFIG]), owner)
    if service and (is_begun or not path_exists(unit)):
        _install_unit(root, config, is_system=is_system, is_new=is_begun)
    delete_file(unfinished)
    if has_moved:
        print(f"replica {config.id} now has the config for its new address; the previous config is {etc / CONFIG}.old")
    _print_result(config, etc, is_new=is_begun or not has_data, has_data=has_data, runs=service and is_system)


def _config_in(path: Path) -> str:
    """Return the text of this machine's config; nothing if there is none.

    Raises:
        UserError: it cannot be read.
    """
    try:
        return text_of(read_file(path)) if path_exists(path) else ""
    except (OSError, ValueError) as wrong:
        raise UserError(f"{path} cannot be read: {wrong}. Nothing was changed.") from wrong


def _check_unused(config: Config) -> None:
    """Check that no other process has the ports of a new replica: it may be this very replica, set up by hand.

    Raises:
        UserError: one is in use; nothing was changed.
    """
    for address in filter(None, (config.client, config.peer, config.http)):
        try:
            listening_socket(address).close()
        except UserError as taken:
            if getattr(taken.__cause__, "errno", 0) != errno.EADDRINUSE:
                raise UserError(
                    f"{str(taken).rstrip('.')}. Nothing was changed. Check that this file is the one for this machine."
                ) from taken
            raise UserError(
                f"{str(taken).rstrip('.')}. Nothing was changed. If that process is replica {config.id} and was set "
                f"up by hand, {MANUAL_INSTALL_HINT}."
            ) from taken


def _check_installed(config: Config, unit: Path, data: Path, *, service: bool, is_system: bool) -> None:
    """Check that this machine's replica was not set up by hand: its service and the owner of its data must stay.

    Raises:
        UserError: it was; nothing was changed.
    """
    reason = ""
    if service and _is_by_hand(unit):
        reason = f"{unit} was not written by this command"
    elif is_system and path_exists(data) and (uid := data.stat().st_uid) not in {0, _service_uid()}:
        reason = f"{data} belongs to the user {uid}, not to {USER}"
    if reason:
        raise UserError(
            f"replica {config.id} was set up by hand here: {reason}. Nothing was changed. To renew its certificate, "
            f"{MANUAL_INSTALL_HINT}."
        )
    if service and is_system and not path_exists(unit):
        _check_unused(config)


def _is_by_hand(unit: Path) -> bool:
    return path_exists(unit) and MARK not in read_file(unit).decode(errors="replace")


def _service_uid() -> int | None:
    try:
        return pwd.getpwnam(USER).pw_uid
    except KeyError:
        return None


def _is_readmitted(known: str, given: str) -> bool:
    """Whether a config belongs to the same replica after `synod member replace`, and so supersedes the known one."""
    try:
        before, after = parse_toml(known), parse_toml(given)
    except ValueError:
        return False
    is_same = all(before.get(key) == after.get(key) for key in ("cell_id", "id"))
    return is_same and after.get("incarnation", 1) > before.get("incarnation", 1)


def _starts_from_backup(known: str, given: str) -> bool:
    """Whether a config belongs to a new cell that starts from a backup. A machine with a new address has another id there."""
    try:
        before, after = parse_toml(known), parse_toml(given)
    except ValueError:
        return False
    is_other = "cell_id" in before and before["cell_id"] != after.get("cell_id")
    return is_other and "backup" in after.get("began_with", {})


def _has_moved(known: str, given: str, etc: Path) -> bool:
    """Whether `synod member move` has given this machine's replica another address since its config was installed.

    The machine keeps a digest of the config with which its replica has moved last. A renewed file still has that config,
    and the installed one may have been edited since.
    """
    try:
        before, after = parse_toml(known), parse_toml(given)
    except ValueError:
        return False
    is_same = bool(known) and all(before.get(key) == after.get(key) for key in ("cell_id", "id"))
    is_known = path_exists(etc / MOVES) and read_file(etc / MOVES).decode() == _digest(given)
    addresses = ("listen", "advertise")
    return is_same and not is_known and any(before.get(key) != after.get(key) for key in addresses)


def _digest(config: str) -> str:
    return hashlib.sha256(config.encode()).hexdigest()


def _check_newer(file: Path, files: Mapping[str, str], etc: Path) -> None:
    """Refuse a certificate that is older than the installed one.

    After a change of the CA, other replicas would refuse it, and it would restore the old CA. With the same CA, a day is
    no difference: the clock where one of the two was issued may have been wrong.

    Raises:
        UserError: the certificate is older; nothing was changed.
    """
    try:
        present = load(Files(etc / "ca.pem", etc / "replica.pem", etc / "replica.key"))
    except CertError:
        return  # the installed files are unusable, so any others are better
    with raise_on_signals(), tempfile.TemporaryDirectory(prefix="synod-install-") as made:  # with mode 0700
        staging = Path(made)
        for name, contents in files.items():
            write_file(staging / name, contents)
        given = load(Files(staging / "ca.pem", staging / "replica.pem", staging / "replica.key"))
    is_same_ca = certificates_in(files["ca.pem"]) == certificates_in(read_pem(etc / "ca.pem").text)
    if given.begins < present.begins - (CLOCKS_DIFFER if is_same_ca else timedelta(0)):
        raise UserError(
            f"{file} is older than the installed certificate, so other replicas may reject it. Nothing was changed. "
            "Copy the file again from where you ran `synod certs`."
        )


def _load_checked(file: Path, files: Mapping[str, str], stop: str, *, source: Path) -> Config:
    """Load the config of this machine, and check that the new certificate belongs to it.

    Args:
        file: that holds them, for messages.
        files: their contents by name.
        stop: a shell command that stops the service, as a prefix for suggested commands; may be empty.
        source: of the config: the file, or the installed config.

    Raises:
        UserError: the files cannot be used, or the certificate belongs to another replica.
    """
    with raise_on_signals(), tempfile.TemporaryDirectory(prefix="synod-install-") as made:  # with mode 0700
        staging = Path(made)
        for name, contents in files.items():
            write_file(staging / name, contents)
        try:
            config = load_config(str(staging / CONFIG))
        except UserError as wrong:
            where = str(wrong).replace(f"{staging}/", "")
            raise UserError(f"{source} cannot be used: {where.rstrip('.')}. Nothing was changed.") from wrong
        beside = Files(staging / "ca.pem", staging / "replica.pem", staging / "replica.key")
        if config.tls not in (None, beside):
            raise UserError(
                f"{source} uses certificate files other than the ones that install writes. Nothing was changed. "
                "Overwrite those files with ca.pem, replica.pem and replica.key from the .tar."
            )
        try:
            names = load(Files(staging / "ca.pem", staging / "replica.pem", staging / "replica.key")).names
        except UserError as wrong:
            where = str(wrong).replace(f"{staging}/", "")
            raise UserError(f"{file} cannot be used: {where.rstrip('.')}. Nothing was changed.") from wrong
        if Path(config.data_dir).is_relative_to(staging):  # a relative path: the config belongs into another directory
            config = replace(config, data_dir=str(ETC / Path(config.data_dir).relative_to(staging)))
    if replica_uri(config.cell_id, config.id) not in names:
        raise UserError(
            f"this machine is replica {config.id} of the cell {config.cell_id}, but {file} belongs to "
            f"{' and '.join(sorted(names))}. Nothing was changed. Install each machine's own file. To run a "
            f"different replica here, first move the current replica's files aside: `{stop}{_aside_command(ETC)} && "
            f"{_aside_command(config.data_dir)}`"
        )
    return config


def _aside_command(directory: Path | str) -> str:
    """Return the command that moves a directory's contents to a new directory next to it: they may be the newest copy.

    The directory itself stays, because it may be a mount point.
    """
    at = shlex.quote(str(directory))
    return f'sudo find {at}/ -mindepth 1 -maxdepth 1 -exec mv -t "$(sudo mktemp -d {at}.old-XXXX)" {{}} +'


def _is_installed(known: str, given: str, etc: Path) -> bool:
    """Whether a replica that joined later was installed with the config in its file. Its data was made before that config.

    A config that the user has saved comes before the data, and is not in the file.
    """
    try:
        before, after = parse_toml(known), parse_toml(given)
    except ValueError:
        return False
    is_same = all(before.get(key) == after.get(key) for key in ("cell_id", "id", "incarnation"))
    return is_same and path_exists(etc / "replica.pem")


def _has_own_data(config: Config, data: Path, stop: str, *, had_data: bool) -> bool:
    """Whether the data directory belongs to this replica; if not, it can be formatted. For `stop` see `_load_checked`.

    Raises:
        UserError: it belongs to another replica, or this replica's data is gone.
    """
    if path_exists(data / IDENTITY):
        found = load_identity(RealFileSystem(), str(data))
        if (found.cell_id, found.replica_id, found.incarnation) == (config.cell_id, config.id, config.incarnation):
            return True
        if (found.cell_id, found.replica_id) == (config.cell_id, config.id) and found.incarnation < config.incarnation:
            raise UserError(
                f"{data} holds the data that replica {config.id} had before it was replaced, which the cell no "
                f"longer accepts. Nothing was changed. Run `{stop}{_aside_command(data)}`, then run this command "
                "again."
            )
        raise UserError(
            f"{data} holds the data of replica {found.replica_id} of the cell {found.cell_id}, but this file is for "
            f"replica {config.id} of {config.cell_id}. Nothing was changed. To move that data aside, run "
            f"`{stop}{_aside_command(data)}`, then run this command again."
        )
    if had_data:
        elsewhere = (
            "" if stop else f"If the replica keeps its data elsewhere, such as in a container, {MANUAL_INSTALL_HINT}. "
        )
        raise UserError(
            f"this machine was replica {config.id}, but its data in {data} is gone. Nothing was changed. "
            f"{elsewhere}If the data is lost, run `synod member replace {config.id} --bundle DIR` where you ran "
            "`synod init`, and install the new file."
        )
    return False


def _check_readable() -> None:
    """Check that the service can read synod and its Python.

    Raises:
        UserError: one of them is in a home directory.
    """
    for path in (Path(sys.executable), Path(sys.base_prefix), Path(__file__)):
        for place in (path, path.resolve()):
            if any(place.is_relative_to(hidden) for hidden in HIDDEN):
                is_elsewhere = not any(Path(sys.prefix).is_relative_to(hidden) for hidden in HIDDEN)
                how = "python3 -m venv --clear" if is_elsewhere else "python3 -m venv"
                raise UserError(
                    f"{place} is in a home directory, which the service cannot read. Nothing was changed. Install "
                    f"synod elsewhere, for example with `sudo {how} /opt/synod`. That Python must be outside home "
                    "directories too, unlike those of pyenv and uv."
                )
            closed = _closed(place)
            if closed is not None:
                is_in_venv = sys.prefix != sys.base_prefix and closed.is_relative_to(sys.prefix)
                how = f"-R a+rX {sys.prefix}" if is_in_venv else f"a+rX {closed}"
                raise UserError(
                    f"the service cannot read {closed}, perhaps because it was created with a strict umask. Nothing "
                    f"was changed. Run `sudo chmod {how}`, then run this command again."
                )


def _closed(path: Path) -> Path | None:
    """Return the first directory on the way to a file, or the file, that is closed to all but root; None if none is.

    One that belongs to another group may be open to the service.
    """
    for part in (*reversed(path.parents), path):
        status = part.stat()
        if status.st_gid == 0 and not status.st_mode & (0o001 if is_directory(part) else 0o004):
            return part
    return None


def _let_in(directory: Path, user: pwd.struct_passwd) -> None:
    """Let the service's group into a directory that root has made with a umask that closes it to others."""
    status = directory.stat()
    if status.st_uid == 0 and status.st_gid == 0 and not status.st_mode & 0o001:
        os.chown(directory, -1, user.pw_gid)
        directory.chmod(status.st_mode & 0o7777 | 0o050)


def _service_user(home: str) -> pwd.struct_passwd:
    """Return the user that runs the service; create it if it does not exist."""
    try:
        return pwd.getpwnam(USER)
    except KeyError:
        shell = shutil.which("nologin", path="/usr/sbin:/sbin:/usr/bin:/bin") or "/bin/false"
        _run("useradd", "--system", "--user-group", "--no-create-home", "--home-dir", home, "--shell", shell, USER)
        sync_name(Path("/etc/passwd"))  # `useradd` syncs the files that it writes, but not their directory
        return pwd.getpwnam(USER)


def _write_certificate(etc: Path, files: Mapping[str, str], owner: pwd.struct_passwd | None) -> None:
    """Replace the CA, the certificate and the key so that they fit together after each step.

    Three files cannot be renamed at once. But a replica of any release presents the first certificate in its key's file,
    if there is one. So the new key and certificate take effect together in that file, while both CAs are trusted.
    """
    ca, cert, key = files["ca.pem"], files["replica.pem"], files["replica.key"]
    if (_installed_text(etc / "replica.pem"), _installed_text(etc / "replica.key")) not in (("", ""), (cert, key)):
        trusted = certificates_in(ca)
        outgoing = [old for old in certificates_in(_installed_text(etc / "ca.pem")) if old not in trusted]
        _write(etc / "ca.pem", "".join([*trusted, *outgoing]) if outgoing else ca, owner)
        _write(etc / "replica.key", f"{key}\n{cert}", owner)
    _write(etc / "replica.pem", cert, owner)
    _write(etc / "replica.key", key, owner)
    _write(etc / "ca.pem", ca, owner)


def _installed_text(path: Path) -> str:
    """Return the text of a PEM file; nothing if it cannot be read, because it is about to be replaced."""
    try:
        return read_pem(path).text
    except CertError:
        return ""


def _write(path: Path, text: str, owner: pwd.struct_passwd | None) -> None:
    """Write a file that the service can read and not change."""
    if path.suffix != ".key":
        write_file(path, text, mode=0o644)
    elif owner is None:
        write_file(path, text)
    else:
        write_file(path, text, mode=0o640, group=owner.pw_gid)


def _install_unit(root: Path, config: Config, *, is_system: bool, is_new: bool) -> None:
    unit = _in_root(root, UNIT)
    make_directory(unit.parent)
    if _is_by_hand(unit):
        rename(unit, unit.with_name(f"{unit.name}.old"))
    write_file(unit, unit_text(config.data_dir), mode=0o644)
    if is_system:
        _run("systemctl", "daemon-reload")
        _run("systemctl", "enable", unit.name)
        if is_directory(wanted := unit.with_name("multi-user.target.wants")):
            sync_existing(wanted)  # it has the link that starts the service at boot
        _start(unit.name, config.id, is_new=is_new)


def _start(unit: str, id_: int, *, is_new: bool) -> None:
    """Start the service, or restart it if its config is new.

    Raises:
        UserError: it does not start; the text contains the replica's own reason.
    """
    began = int(time.time())
    done = subprocess.run(
        ["systemctl", "restart" if is_new else "start", unit], capture_output=True, text=True, check=False
    )
    if done.returncode == 0:
        return
    journal = ["journalctl", f"--unit={unit}", f"--since=@{began}", "--output=cat", "--no-pager"]
    try:
        logged = subprocess.run(journal, capture_output=True, text=True, check=False).stdout.splitlines()
    except FileNotFoundError:
        logged = []
    reasons = [line.removeprefix("synod: ") for line in logged if line.startswith("synod: ")]
    reason = (reasons or done.stderr.strip().splitlines() or ["systemd reported no reason"])[-1]
    raise UserError(
        f"replica {id_} is installed, but its service does not start: {reason.rstrip('.')}. See `journalctl -u "
        f"{unit}` for details. After fixing the problem, run: sudo systemctl restart {unit}"
    )


def unit_text(data_dir: str) -> str:
    """Return the systemd unit; its command uses the Python that runs this process.

    Raises:
        UserError: a unit cannot name the directory or that Python.
    """
    words = [sys.executable, "-P", "-m", "synod", "serve", str(ETC / CONFIG)]
    if re.search(r"""['"\\$\x00-\x1f\x7f]""", sys.executable):  # systemd can escape these only in an argument
        words = ["/bin/sh", "-c", 'exec "$@"', "sh", *words]
    command = " ".join(map(_quoted, words)).replace("$", "$$")  # only commands expand variables
    return SERVICE.format(user=USER, command=command, data=_quoted(f"-{data_dir}"))


def _quoted(word: str) -> str:
    """Quote a word for a systemd unit."""
    if "\n" in word or "\r" in word:
        raise UserError(
            f"the path {word.removeprefix('-')!r} has a line break, which a systemd unit cannot contain. Nothing was "
            "changed. Use another directory."
        )
    if re.fullmatch(r"[\w/.-]+", word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def _run(*command: str) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise UserError(
            f"install needs the `{command[0]}` command, which was not found. See `synod install --help`."
        ) from None
    if done.returncode:
        said = (done.stderr.strip() or "no error output").splitlines()[-1]
        raise UserError(f"`{' '.join(command)}` failed: {said.rstrip('.')}. Fix that, then run this command again.")


def _print_result(config: Config, etc: Path, *, is_new: bool, has_data: bool, runs: bool) -> None:
    if not is_new:
        print(f"replica {config.id} has its new certificate; a running replica loads it within 10 s")
        return
    begins = config.configuration.holds(config.id, config.incarnation)
    others = [str(member.id) for member in (config.peers if begins else config.known_members) if member.id != config.id]
    waits = ""
    if others and not has_data:
        waits = f" and {'waits for' if begins else 'joins'} replica{'s' if others[1:] else ''} {format_list(others)}"
    elif begins and not has_data:
        waits = " and starts a new cell"
    listens = {"clients": config.client, "replicas": config.peer, "HTTP": config.http}
    ports = [f"{at.port} ({what})" for what, at in listens.items() if at is not None and not is_loopback(at.host)]
    how = (
        f"runs as {UNIT.name}{waits}" if runs else f"is installed: run `synod serve {etc / CONFIG}` as the user {USER}"
    )
    print(f"replica {config.id} {how}." + (f" Open ports {format_list(ports)}." if ports else ""))


def _in_root(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")
