"""`synod acl`: show and set the ACLs of znodes, with the names of users instead of their hashes.

An entry is written as `WHO=PERMISSIONS`. `_Names` translates WHO to and from the identities that ACLs store.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import click

from synod.base import InvalidACL, NoAuth, NoNode, SynodError, UserError, counted, printable
from synod.base._internal import format_table
from synod.client._internal import split_chroot
from synod.tools.common import OPERATORS_ONLY, records
from synod.wire import ACL, PERM_ADMIN, PERM_ALL, PERM_CREATE, PERM_DELETE, PERM_READ, PERM_WRITE, Id, validate_path
lazy from synod.client import Cell
lazy from synod.core.replica import identity_in

from ._connect import with_cell
from ._options import Group, argument, cell_options, flag
from ._output import print_error, print_json

PERMISSIONS: Final = {
    "read": PERM_READ,
    "write": PERM_WRITE,
    "create": PERM_CREATE,
    "delete": PERM_DELETE,
    "admin": PERM_ADMIN,
}

ANYONE: Final = Id("world", "anyone")
OPERATORS: Final = Id(OPERATORS_ONLY[0].scheme, OPERATORS_ONLY[0].id)
WORDS: Final = {"anyone": ANYONE, "operators": OPERATORS, "me": Id("auth", "")}
"""The values of WHO that are not names of users. A user with such a name is written as `user:NAME`."""

MASK: Final = ":x"
"""Replaces the hash of an identity for a client that may not change the ACL."""

RESERVED: Final = "/zookeeper"

BATCH: Final = 200
"""Number of znodes whose requests are in flight at the same time."""


@click.group(cls=Group)
def acl() -> None:
    """Show and set who may use a znode.

    Example: synod acl get /config
    """


_path = argument("path", "PATH", "the znode's path, starting with /")
_recursive = flag("-r", "--recursive", about="also its descendants, which do not inherit an ACL")


@acl.command("get")
@_path
@_recursive
@cell_options()
def acl_get(path: str, recursive: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Print a znode's access control list (ACL).

    Example: synod acl get -r /config
    """
    validate_path(path)
    names = _Names(cell, timeout)
    found = with_cell(cell, timeout, lambda c: _read(c, path, recursive=recursive))
    if as_json:
        znodes = [{"path": at, "acl": [names.document(one) for one in entries]} for at, entries in found.items()]
        print_json({"znodes": znodes})
    else:
        rows = [(at, printable(" ".join(map(names.text, entries)))) for at, entries in found.items()]
        print("\n".join(format_table(rows)))


@acl.command("set")
@_path
@argument("entries", "WHO=PERMISSIONS...", "who may do what, such as billing=all anyone=read", nargs=-1, required=True)
@_recursive
@flag("--force", about="set the ACL even if you could not change it again")
@cell_options()
def acl_set(
    path: str, entries: tuple[str, ...], recursive: bool, force: bool, cell: str, as_json: bool, timeout: float
) -> None:
    """Replace a znode's access control list (ACL).

    WHO is a user's name, `me`, `anyone`, `operators`, `x509:SUBJECT`, `ip:ADDRESS/BITS` or `digest:NAME:HASH`. Only an
    operator can look up a user's name. PERMISSIONS is `all`, or a list such as `read,write,create,delete,admin`.

    Example: synod acl set -r /config billing=all anyone=read
    """
    validate_path(path)
    chroot = split_chroot(cell)[1]
    if _is_reserved(chroot + path) and not force:
        raise UserError(
            f"the ACLs in {RESERVED} protect the cell's users and members. Nothing was changed. If you are sure, "
            "pass --force."
        )
    parts = [_split(entry) for entry in entries]
    names = _Names(cell, timeout)
    wanted = [ACL(perms, *names.identity(who)) for who, perms in parts]
    if any(not one.perms for one in wanted) and any(one.perms and Id(one.scheme, one.id) == ANYONE for one in wanted):
        raise UserError(
            "`none` excludes nobody, because every client also gets the permissions of `anyone`. Nothing was changed. "
            "Remove `anyone`, and list the users that shall have access."
        )

    async def work(c: Cell) -> list[str]:
        if not force and not _keeps_control(wanted, await c.who_am_i()):
            raise UserError(
                "this ACL does not give you the admin permission, so you could not change it again. Nothing was "
                "changed. Add an entry such as me=all or anyone=admin, or pass --force."
            )
        paths = list(await _read(c, path, recursive=True, to_change=True)) if recursive else [path]
        return await _write(c, paths, wanted)

    changed = with_cell(cell, timeout, work)
    if as_json:
        print_json({"paths": changed, "acl": [names.document(one) for one in wanted]})
    else:
        print(f"set the ACL of {counted(len(changed), 'znode')}")


class _Names:
    """The identities of the cell's users, which only an operator can read."""

    def __init__(self, hosts: str, timeout: float) -> None:
        self._users: dict[str, Id] | None = None
        with contextlib.suppress(NoAuth):
            found = with_cell(split_chroot(hosts)[0], timeout, records)
            self._users = {name: Id("digest", identity_in(one).decode(errors="replace")) for name, one in found.items()}

    def identity(self, who: str) -> Id:
        """Return the identity for WHO.

        Raises:
            UserError: there is no such user, or this login cannot find out.
        """
        scheme, colon, rest = who.partition(":")
        if who in WORDS:
            if who in (self._users or ()):
                raise UserError(
                    f"{who} is ambiguous, because a user has that name. Nothing was changed. Write user:{who} for "
                    f"the user, or else {':'.join(WORDS[who])}."
                )
            return WORDS[who]
        if scheme == "digest" and rest.endswith(MASK):
            raise UserError(
                f"the hash in {who} is masked, so it matches nobody. Nothing was changed. Use the user's name."
            )
        if colon and scheme != "user":
            return Id(scheme, rest)
        name = rest if colon else who
        if self._users is None:
            raise UserError(
                f"only an operator can look up the user {name}. Nothing was changed. Write `me` for yourself, or run "
                "this command as an operator."
            )
        if name not in self._users:
            raise UserError(
                f"there is no user {name}. Nothing was changed. Run `synod user list` to list the users. For a client "
                "certificate, write x509:SUBJECT."
            )
        return self._users[name]

    def who(self, entry: ACL) -> str:
        """Return WHO for an entry. A hash is shown only if it is not known to be a user's."""
        identity = Id(entry.scheme, entry.id)
        name = entry.id.partition(":")[0]
        if (self._users or {}).get(name) == identity:
            return f"user:{name}" if name in WORDS else name
        return next((word for word, known in WORDS.items() if known == identity), ":".join(identity))

    def text(self, entry: ACL) -> str:
        """Return an entry as `acl set` takes it."""
        return f"{self.who(entry)}={'all' if entry.perms == PERM_ALL else ','.join(_permissions(entry)) or 'none'}"

    def document(self, entry: ACL) -> dict[str, object]:
        """Return an entry for JSON."""
        return {"who": self.who(entry), "permissions": _permissions(entry), "scheme": entry.scheme, "id": entry.id}


def _permissions(entry: ACL) -> list[str]:
    return [name for name, bit in PERMISSIONS.items() if entry.perms & bit]


def _split(entry: str) -> tuple[str, int]:
    """Return WHO and the permissions. The subject of a certificate contains `=` too."""
    who, _, words = entry.rpartition("=")
    known = {**PERMISSIONS, "all": PERM_ALL, "none": 0}
    if not who or not all(word in known for word in words.split(",")):
        raise UserError(
            f"{entry!r} is not WHO=PERMISSIONS. Nothing was changed. The permissions are `all`, or some of "
            f"{','.join(PERMISSIONS)}, as in billing=read,write."
        )
    perms = 0
    for word in words.split(","):
        perms |= known[word]
    return who, perms


def _is_reserved(path: str) -> bool:
    return f"{path}/".startswith(f"{RESERVED}/")


def _keeps_control(entries: Sequence[ACL], own: Sequence[Id]) -> bool:
    """Whether a client with these identities could change this ACL. `who_am_i` gives a digest identity without its hash."""
    if any(one.scheme == "super" for one in own):
        return True
    admins = (Id(one.scheme, one.id) for one in entries if one.perms & PERM_ADMIN)
    return any(one in (ANYONE, WORDS["me"]) or one in own for one in admins)


async def _read(cell: Cell, path: str, *, recursive: bool, to_change: bool = False) -> dict[str, Sequence[ACL]]:
    """Return the ACLs by path, parents first.

    A descendant that this client may not read is reported and left out. With `to_change` it is an error instead, because the
    znodes below it would silently keep their ACLs. The reserved znodes are then left out, unless `path` is one of them.
    """
    found = {path: (await cell.get_acl(path))[0]}

    async def visit(at: str) -> list[str]:
        try:
            found[at] = (await cell.get_acl(at))[0]
            return [f"{at.rstrip('/')}/{name}" for name in await cell.children(at)]
        except NoNode:
            found.pop(at, None)
        except NoAuth as hidden:
            if to_change:
                raise
            print_error(f"skipped the znodes below {at}: {hidden}")
        return []

    waiting = [path] if recursive else []
    while waiting:
        batch, waiting = waiting[:BATCH], waiting[BATCH:]
        for children in await asyncio.gather(*map(visit, batch)):
            waiting += [child for child in children if not (to_change and cell.chroot + child == RESERVED)]
    return dict(sorted(found.items(), key=lambda item: item[0].split("/")))


async def _write(cell: Cell, paths: Sequence[str], entries: Sequence[ACL]) -> list[str]:
    """Set an ACL, and return the paths of the znodes that have it now. A descendant may have been deleted meanwhile."""
    try:
        await cell.set_acl(paths[0], entries)
    except InvalidACL:
        raise InvalidACL(
            "the cell rejected the ACL. Nothing was changed. Check the identities: `me` needs a token or a "
            "certificate, and the schemes are x509:SUBJECT, ip:ADDRESS/BITS and digest:NAME:HASH."
        ) from None
    changed = [paths[0]]
    for first in range(1, len(paths), BATCH):
        batch = paths[first : first + BATCH]
        results = await asyncio.gather(*(cell.set_acl(at, entries) for at in batch), return_exceptions=True)
        changed += [at for at, result in zip(batch, results, strict=True) if not isinstance(result, BaseException)]
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, NoNode):
                if isinstance(result, SynodError):
                    print_error(
                        f"changed only {len(changed):,} of {counted(len(paths), 'znode')}. Fix the following error, "
                        "and run this command again."
                    )
                raise result
    return changed
