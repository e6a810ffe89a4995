"""Prepare a cell of `synod init` that starts from a backup: choose its machines, and write a file for each.

A backup lists the voters at the time that it was taken. `--machine` can also name machines that the backup does not
know, which get ids that are free in the new cell. If a different replica has since moved to one of the backup's
machines, the command asks for `--machine` before it writes anything.
"""

import itertools
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from synod.base import VOTERS_MAX, Configuration, UserError, format_toml, host_of
from synod.certs import Bundle, Machine, checked_host
from synod.runtime.durable import write_file
from synod.tools.common import Report, raise_on_signals

from ._file import open_backup
from ._restore_replica import check_clock, warn_of_repeated_tokens


class NewMachines(NamedTuple):
    """A restored cell whose machines can be installed.

    Attributes:
        bundle: its directory.
        files: one for each machine.
        slot: at which the cell begins.
        new_hosts: the machines that the old cell did not have.
    """

    bundle: Bundle
    files: Sequence[Path]
    slot: int
    new_hosts: list[str]


def restore_machines(
    file: str, bundle: Bundle, hosts: Sequence[str], *, check: Callable[[], None], warn: Report
) -> NewMachines:
    """Prepare a cell of `synod init` that starts from a backup: write a file for each of its machines.

    Args:
        file: of the backup.
        bundle: the directory that `synod init` made.
        hosts: of the new cell's machines; by default all voters of the backup, or all machines of the directory if the
            backup is of an earlier cell.
        check: is called just before the first change, and raises to prevent it.
        warn: takes messages for the user.

    Raises:
        UserError: the file is not a backup, or a host is ambiguous; nothing was changed.
        Damaged: the backup is damaged; nothing was changed.
    """
    with open_backup(file) as (reader, summary):
        header = reader.header
        check_clock(file, reader)
    machines: Sequence[Machine] = bundle.machines
    later: Sequence[Machine] = ()
    if header.cell_id.hex() == bundle.cell_id:  # its members may have changed since `synod init`
        machines, later = _members_of(Configuration.decode(summary.head.configuration), bundle)
    new_hosts = _new_hosts(hosts, (*machines, *later))
    machines = _one_a_machine(_chosen(machines, hosts, later), bundle, are_named=bool(hosts))
    free_ids = (id_ for id_ in itertools.count(1) if all(id_ != machine.id for machine in machines))
    machines = sorted((*machines, *map(Machine, free_ids, new_hosts, strict=False)), key=lambda machine: machine.id)
    if len(machines) > VOTERS_MAX:
        raise UserError(f"a cell has at most {VOTERS_MAX} voters. Nothing was changed. Name fewer machines.")
    check()
    try:
        with raise_on_signals():  # else SIGTERM would leave files with keys
            begun, files = bundle.begin_anew(machines, Path(file), header.digest.hex(), header.slot)
            if new_hosts:
                _readdress_logins(begun)
    except OSError as failure:
        raise UserError(f"{bundle.directory} cannot be written: {failure.strerror}. Nothing was changed.") from failure
    warn_of_repeated_tokens(file, header, warn)
    return NewMachines(begun, files, header.slot, new_hosts)


def _members_of(known: Configuration, bundle: Bundle) -> tuple[tuple[Machine, ...], tuple[Machine, ...]]:
    """Return the machines of the voters that a backup knows, and those that the directory has got since.

    A replica that `synod member --bundle` has put on another machine is on that one, whenever the backup was made.
    """
    machines = {machine.id: machine for machine in bundle.machines}
    hosts, names = {}, {}
    for member in known.members:
        host, machine = checked_host(host_of(member.address)), machines.get(member.id)
        hosts[member.id] = host if machine is None or machine.is_as_at_first else machine.host
    for id_, machine in machines.items():
        # Its host is in the logins, even if the replicas call each other by other addresses.
        is_free = machine.host not in hosts.values()
        names[id_] = (machine.host, *machine.names) if is_free else machine.names
    voters = tuple(
        Machine(member.id, hosts[member.id], names.get(member.id, ()))
        for member in known.members
        if member.role == "voter"
    )
    taken = {voter.host for voter in voters} | {voter.id for voter in voters}
    return voters, tuple(one for one in bundle.machines if one.id not in taken and one.host not in taken)


def _readdress_logins(bundle: Bundle) -> None:
    """Write the cell's addresses into the logins in its directory. Their certificates stay the same."""
    line = format_toml({"cell": bundle.clients}).strip()
    for path in bundle.directory.glob(f"*/{bundle.login.name}"):
        write_file(path, re.sub(r"^cell = .*$", line, path.read_text("utf-8-sig"), count=1, flags=re.MULTILINE))


def _new_hosts(hosts: Sequence[str], machines: Sequence[Machine]) -> list[str]:
    """Return the hosts at which there is none of these machines.

    Raises:
        UserError: one of them is the short form of a machine's name, so it is probably that machine.
    """
    known = [host for machine in machines for host in (machine.host, *machine.names)]
    new = [host for host in dict.fromkeys(map(checked_host, hosts)) if host not in known]
    for host, full in itertools.product(new, known):
        if full.startswith(f"{host}."):
            raise UserError(
                f"{host} is not a machine of this cell. Nothing was changed. If you mean {full}, use that name."
            )
    return new


def _chosen(machines: Sequence[Machine], hosts: Sequence[str], later: Sequence[Machine] = ()) -> Sequence[Machine]:
    """Return the machines at these hosts; all but the `later` ones if none is named."""
    named = {checked_host(host) for host in hosts}
    if not named:
        return machines
    return [machine for machine in (*machines, *later) if not named.isdisjoint((machine.host, *machine.names))]


def _one_a_machine(machines: Sequence[Machine], bundle: Bundle, *, are_named: bool) -> tuple[Machine, ...]:
    """Return the machines without replicas whose machine has another one since the backup was made.

    Raises:
        UserError: there are such replicas, and the user has not named the machines of the new cell.
    """
    present = {machine.id: machine.host for machine in bundle.machines}
    removed = {machine.id: machine.host for machine in bundle.removed}
    at: dict[str, Machine] = {}
    for machine in sorted(machines, key=lambda one: present.get(one.id) != one.host):
        host = machine.host if machine.id in present else removed.get(machine.id, machine.host)
        other = at.setdefault(host, machine)
        if other is not machine and not are_named:
            raise UserError(
                f"replica {machine.id} was at {host} when the backup was made, but replica {other.id} is there now. Nothing was "
                f"changed. Add {' '.join(f'--machine {name}' for name in sorted({one.host for one in machines}))} for a cell "
                f"with one replica per machine."
            )
    return tuple(machine for machine in machines if machine in at.values())
