"""The dashboard's actions other than membership changes: break a lock, drain an instance, change settings or a record."""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Literal

from synod.base import STATE_PATH, NotApplied, SynodError, UserError, printable
from synod.core.tree import SUPER
from synod.formats.services import (
    DrainRequest,
)
from synod.formats.state import digest_of
from synod.server._in_process_client import Request, acl_of, connect_in_process, send_as_operator
from synod.server.page import DRAINS, AuthorizedView, DashboardState, drain_requests, entries_of, guard_of, holder_named
from synod.wire import READ_ACL, Create, Delete
lazy from synod.server._host import Host

logger = logging.getLogger("synod.server")

type Document = dict[str, Any]
type Connect = Callable[[Callable[[], asyncio.Protocol]], Awaitable[None]]
type Edit = Callable[[Literal["settings", "record"], Connect, Document], Awaitable[Document]]

FOLLOW_S: Final = 5.0
"""How long an instance may take to follow an operator's wish: it hears it within milliseconds, unless it is cut off."""

LOOK_S: Final = 0.02

KEPT_MS: Final = 24 * 60 * 60 * 1_000
"""How long a wish is kept for an instance that has ended, in case it has only lost the cell."""


class Refused(SynodError):
    """The current state of the cell does not allow the action. Nothing was changed."""


class PageActions:
    """The dashboard's actions. Each waits until it has finished, and returns the result. A request's `why` is logged.

    Args:
        edit: changes live settings or a record, given a function that connects a client and the request; None if this process
            cannot: the classes for that are in packages that the server must not import.
        shared: is notified of each change, so that the dashboard shows it immediately.
    """

    def __init__(self, host: Host, edit: Edit | None, shared: DashboardState) -> None:
        self._host = host
        self._shared = shared
        self._edit = edit

    async def break_lock(self, asked: Document) -> Document:
        """Take a lock from its holder. The request has its `path` and the holder's `node`.

        Raises:
            Refused: this client does not hold the lock any more.
        """
        path, node, why = (str(asked.get(key, "")) for key in ("path", "node", "why"))
        if not path.startswith("/") or not node or "/" in node:
            raise UserError("the request needs the lock's `path` and the holder's `node`")
        holder = holder_named(self._host.replica.tree, path, node)
        if not holder:
            raise Refused(f"{node} no longer holds {path}. Nothing was changed")
        await send_as_operator(self._host, Delete(f"{path}/{node}"))
        self._shared.losses.taken(f"{path}/{node}", asked["by"], why)
        self._shared.results.forget()
        logger.warning("lock: %s was taken from %s by %s%s", path, printable(holder), _operator(asked), because(why))
        return {"path": path, "node": node}

    # -- draining -------------------------------------------------------------------------------------

    async def drain(self, asked: Document) -> Document:
        """Have an instance take no new requests, or take them again with `undo`.

        The request has the `service`, and the `instance`: the name of its entry, or its address. The
        service is below `chroot`, if the request has one.

        Raises:
            Refused: no such instance runs, or it does not follow.
        """
        service, instance = (str(asked.get(key, "")) for key in ("service", "instance"))
        instance = instance.rpartition("//")[2]  # of a URL, the address
        if not service.strip(".") or "/" in service or not instance or "/" in instance:
            raise UserError("the request needs `service` and `instance`")
        chroot = str(asked.get("chroot", ""))
        view = self._sight(chroot)
        entries = entries_of(view, service, instance)
        names = {path.rpartition(b"/")[2].decode() for path in entries}
        if asked.get("undo"):
            return await self._take_back(chroot, service, instance, names, asked)
        if not entries:
            raise Refused(f"{service} has no running instance {instance}. Nothing was changed")
        request = DrainRequest(str(asked["by"]), str(asked.get("why", "")), self._host.corrected_ms())
        new = sorted(names - drain_requests(view, service.encode()).keys())
        data = request.encode()
        paths = [f"{chroot}{DRAINS.decode()}/{service}/{name}" for name in new]
        await send_as_operator(
            self._host, *self._directories(chroot, service), *(Create(path, data, READ_ACL) for path in paths)
        )
        if not await self._followed(chroot, service, instance):
            with contextlib.suppress(NotApplied):  # the instance has started again, and has done it
                await send_as_operator(self._host, *map(Delete, paths))
            raise Refused(
                f"{instance} did not start draining within {FOLLOW_S:g} s and still accepts requests. It may be "
                "blocked, or have lost its connection to the cell"
            )
        self._shared.results.forget()
        await self._forget_old(chroot, service)
        logger.warning(
            "service: %s of %s was drained by %s%s",
            printable(instance),
            printable(service),
            _operator(asked),
            because(str(asked.get("why", ""))),
        )
        return {"service": service, "instance": instance, "drained": True}

    async def _take_back(self, chroot: str, service: str, instance: str, names: set[str], asked: Document) -> Document:
        known = drain_requests(self._sight(chroot), service.encode()).keys() & {instance, *names}
        if not known:
            raise Refused(f"{instance} of {service} was not drained by an operator. Nothing was changed")
        await send_as_operator(
            self._host, *(Delete(f"{chroot}{DRAINS.decode()}/{service}/{name}") for name in sorted(known))
        )
        self._shared.results.forget()
        logger.warning(
            "service: %s of %s was resumed by %s%s",
            printable(instance),
            printable(service),
            _operator(asked),
            because(str(asked.get("why", ""))),
        )
        return {"service": service, "instance": instance, "drained": False}

    async def _forget_old(self, chroot: str, service: str) -> None:
        """Delete the wishes for instances that have long ended: many have a new name for each process."""
        view, before = self._sight(chroot), self._host.corrected_ms() - KEPT_MS
        old = [
            name
            for name, wish in drain_requests(view, service.encode()).items()
            if wish.at_ms < before and not entries_of(view, service, name)
        ]
        with contextlib.suppress(NotApplied):  # another operator has done it
            await send_as_operator(self._host, *(Delete(f"{chroot}{DRAINS.decode()}/{service}/{name}") for name in old))

    def _sight(self, chroot: str) -> AuthorizedView:
        return AuthorizedView(self._host.replica.tree, [(SUPER, b"")], None, 0).limited_to(chroot).inside()

    def _directories(self, chroot: str, service: str) -> list[Request]:
        """Return what creates the directory for the wishes, if it is missing.

        The clients that may change the entries of the service, and no others, may also change the wishes.
        """
        tree, root = self._host.replica.tree, chroot.encode()
        wanted = (
            (root + DRAINS, tree.nodes[root or b"/"]),
            (root + DRAINS + b"/" + service.encode(), guard_of(tree, service, root)),
        )
        return [Create(path.decode(), b"", acl_of(like)) for path, like in wanted if path not in tree.nodes]

    async def _followed(self, chroot: str, service: str, instance: str) -> bool:
        """Wait until the instance shows that it takes no requests; return whether it did so in time, or has ended."""
        until = time.monotonic() + FOLLOW_S
        while any(entry.weight != 0 for entry in entries_of(self._sight(chroot), service, instance).values()):
            if time.monotonic() > until:
                return False
            await asyncio.sleep(LOOK_S)  # until the next poll
        return True

    # -- settings and records -------------------------------------------------------------------------

    async def change_settings(self, asked: Document) -> Document:
        """Change live settings, or go back to an earlier version, after a running instance has tried it.

        The request has the `path`, and `values` and `reset` for an `environment`, or the version to go `back` to. Values that a
        user has typed are texts in `typed`: a browser would round large numbers. With `only_try` nothing is published. `seen` is
        the version that the operator has seen.

        Raises:
            Refused: this process cannot do it.
            NotApplied: another version was published first.
            UserError: the instance refuses the values.
        """
        done = await self._edited("settings", asked)
        if done["is_published"]:
            logger.info(
                "setting: %s was changed to version %d by %s%s",
                printable(str(asked["path"])),
                done["version"],
                _operator(asked),
                because(str(asked.get("why", ""))),
            )
        return done

    async def change_record(self, asked: Document) -> Document:
        """Set or delete the `key` of the state at `path`: through a service's instance, or under a system's lock.

        `state` is the new state as JSON text, or null to delete the key. `seen` is the digest of the state that the operator
        has seen, or null for an absent key.

        Raises:
            NotApplied: the key has another state now, or no instance has applied the change.
            UserError: the instance refuses the state.
        """
        path, key, state, seen = (asked.get(name, False) for name in ("path", "key", "state", "seen"))
        root = re.fullmatch(rf"(.*){STATE_PATH}/([^/]+)", str(path))
        if root is None or not isinstance(key, str) or not all(isinstance(one, str | None) for one in (state, seen)):
            raise UserError("the request needs a state's `path`, a `key`, and `state` and `seen` as text or null")
        more = {"chroot": root[1], "name": root[2], "seen": digest_of(b"{}") if seen is None else seen}
        done = await self._edited("record", asked | more)
        logger.warning(
            "state: %s of %s was %s by %s%s",
            printable(key),
            printable(path),
            "deleted" if state is None else "changed",
            _operator(asked),
            because(str(asked.get("why", ""))),
        )
        return done

    async def _edited(self, subject: Literal["settings", "record"], asked: Document) -> Document:
        if self._edit is None:
            raise Refused(
                "this replica is embedded in another application and cannot change settings or records. Nothing was "
                "changed. Use `synod settings` or `synod state`"
            )
        try:
            return await self._edit(subject, partial(connect_in_process, self._host), {**asked, "by": _operator(asked)})
        finally:
            self._shared.results.forget()


def _operator(asked: Document) -> str:
    """Return what names the operator: the subject of a certificate, if the request has one."""
    return printable(asked["by"]) or "an operator"


def because(why: str) -> str:
    """Return an operator's reason for the end of a line of the log."""
    return f": {printable(why)}" if why else ""
