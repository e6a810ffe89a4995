"""Adds and removes edge sites, and writes their files.

A file is issued only for a member that exists, and can be issued again at any time. So whatever interrupts the command, the
cure is the same: `--renew`.
"""

import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from synod.admin import ChangedMembers, MemberEntry, MemberList
from synod.base import REPLICA_ID_MAX, OutcomeUnknown, SynodError, UserError, parse_toml
from synod.base._internal import EDGE_DOMAIN, SITE_ID_MIN, is_edge_address, site_name
from synod.certs import Keyring, SiteId, find_keyring
from synod.client._internal import find_credentials, split_chroot
from synod.machine import Entry, SiteFile
from synod.runtime.durable import write_file
from synod.tools.common import raise_on_signals

from ._access_left import PORTS_RENEWED
from ._operator import Deadline, ask_leader, find_leader, members_at
from ._output import print_error

_NAME: Final = re.compile(r"(?![0-9]+$)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""A label of a host name that `synod member remove` cannot take for an id."""


def add_site(hosts: str, name: str, timeout: float, *, renews: bool) -> tuple[int, Path]:
    """Add a site unless `renews`, and write its file. Returns the site's id and the file's path.

    Raises:
        UserError, NotApplied: nothing was changed.
        OutcomeUnknown: the site may be a member without a file; the message has the cure.
    """
    if not _NAME.fullmatch(name):
        raise UserError(
            f"{name!r} cannot be the name of a site. Nothing was changed. Use up to 63 lowercase letters, digits and "
            "inner hyphens, but not only digits."
        )
    keyring, deadline = _operator_keyring(hosts), Deadline(timeout)
    path, chroot = Path(f"{name}.edge"), split_chroot(hosts)[1]
    leader = find_leader(hosts, deadline)
    known = members_at(leader, deadline)
    id_ = _site_named(name, known)["id"] if renews else _id_for(name, known)
    _check_path(path, leader.cell_id, chroot, renews=renews)
    at = Entry(name + EDGE_DOMAIN)
    asked: dict[str, Any] = {"id": id_, "generation": known["generation"], "role": "observer"}
    asked |= {"address": at.address("peer"), "client": at.address("client"), "http": at.address("http")}
    cure = (
        f"If `synod member list` shows {name}, run `synod member add-edge {name} --renew` to write its file, or `synod "
        f"member remove {name}`. Otherwise, run this command again."
    )
    try:
        with raise_on_signals():
            # A move to the present address changes nothing, and returns the config.
            answer = ask_leader(hosts, "member-move" if renews else "member-add", asked, deadline.left)
            pair = keyring.issue_site(SiteId(leader.cell_id, id_, answer["incarnation"]))
            file = SiteFile(
                name=name, chroot=chroot, config=answer["config"], ca=keyring.authorities, cert=pair.cert, key=pair.key
            )
            write_file(path, file.text())
    except OutcomeUnknown as unknown:
        raise OutcomeUnknown(f"{str(unknown).rstrip('.')}. No file was written. {cure}") from unknown
    except OSError as failure:
        raise OutcomeUnknown(f"cannot write {path}: {failure.strerror}. {cure}") from failure
    except KeyboardInterrupt, SystemExit:
        print_error(f"interrupted. {cure}")
        raise
    return id_, path


def remove_site(hosts: str, which: str | int, timeout: float) -> ChangedMembers | None:
    """Remove the site with this name or id. Returns None, and changes nothing, if an id is not that of a site.

    Raises:
        UserError: no site has the name.
    """
    deadline = Deadline(timeout)
    known = members_at(find_leader(hosts, deadline), deadline)
    site = _site_named(which, known) if isinstance(which, str) else None
    site = site or next((each for each in _sites(known).values() if each["id"] == which), None)
    if site is None:
        return None
    # With the generation, the request cannot hit another site that has got this id in the meantime.
    answer = ask_leader(hosts, "member-remove", {"id": site["id"], "generation": known["generation"]}, deadline.left)
    sys.stderr.write(
        f"the file of {site_name(site['address'])} is revoked. The site keeps the data that it has. {PORTS_RENEWED}\n"
    )
    return answer


def _operator_keyring(hosts: str) -> Keyring:
    """Return the secrets with which this command logs in, so that the cell is known to trust what they sign."""
    keyring = find_keyring()
    if keyring is None or not find_credentials(hosts).is_from_secret:
        raise UserError(
            "edge sites need a cell that uses --join, and this command must log in with its secret. Nothing was changed. "
            "Set SYNOD_SECRET, and unset other credentials such as SYNOD_CONFIG. In a cell without --join, use `synod "
            "member add --observer`."
        )
    return keyring


def _sites(known: MemberList) -> dict[str, MemberEntry]:
    return {site_name(member["address"]): member for member in known["members"] if is_edge_address(member["address"])}


def _site_named(name: str, known: MemberList) -> MemberEntry:
    if (site := _sites(known).get(name)) is None:
        raise UserError(f"the cell has no edge site named {name!r}. Nothing was changed. See `synod member list`.")
    return site


def _id_for(name: str, known: MemberList) -> int:
    """Return the lowest free id for a new site. The cell gives an id that was used before a higher incarnation."""
    if name in _sites(known):
        raise UserError(
            f"the cell already has an edge site named {name}. Nothing was changed. To write its file again, add "
            f"--renew. If its file was stolen or its disk is lost, run `synod member remove {name}` first."
        )
    free = set(range(SITE_ID_MIN, REPLICA_ID_MAX + 1)) - {member["id"] for member in known["members"]}
    if not free:
        raise UserError(
            f"a cell can have {REPLICA_ID_MAX + 1 - SITE_ID_MIN} edge sites at a time, and all ids are in use. Nothing "
            "was changed. Remove a site first."
        )
    return min(free)


def _check_path(path: Path, cell_id: str, chroot: str, *, renews: bool) -> None:
    """Refuse a path that cannot be written, or whose file must not be replaced."""
    if os.path.lexists(path) and not (renews and _is_for(path, cell_id, chroot)):
        why = ", and is not an intact file for this cell and chroot" if renews else ""
        raise UserError(f"{path} exists{why}. Nothing was changed. Move it away, or use another directory.")
    try:
        tempfile.TemporaryFile(dir=path.parent).close()
    except OSError as failure:
        raise UserError(f"cannot write {path}: {failure.strerror}. Nothing was changed.") from None


def _is_for(path: Path, cell_id: str, chroot: str) -> bool:
    try:
        file = SiteFile.read(path)
    except SynodError:
        return False
    return (parse_toml(file.config)["cell_id"], file.chroot) == (cell_id, chroot)
