"""The state that services and systems keep in the cell: how full it is, and the data of one key.

A service may have millions of keys, so nothing here visits them. The tree counts the znodes and bytes below each quota as it
applies writes, and its table of quotas also tells where state is, in any chroot.

A `DistributedSystem` appears as `system:NAMESPACE`, and state in PostgreSQL is listed apart. Without a readable quota,
only the numbers of keys and responses are known, not their size. State without a quota is found only outside a chroot.

The limit on keys fails writes to new keys, the limit on their size fails writes that add data, and both limits on
stored responses fail writes with an `Idempotency-Key`. At 80% of a limit, or 50% for responses, the Overview warns,
with the `synod state` command that raises it. From 99%, the finding is critical.
"""

import contextlib
import re
from collections.abc import Iterable
from typing import Final

from synod.base import STATE_BUCKETS, STATE_PATH, UserError, state_znode_name
from synod.core.tree import TtlZnode, is_overdue, ttl_of
from synod.formats.state import CELL, POSTGRESQL, Location, ModelSchema, Schemas, StateValue, Usage, digest_of

from ._authorized_view import AuthorizedView, Document, text
from ._time_slice import TimeSlice

STATE: Final = STATE_PATH.encode()

_SHOWN_BYTES_MAX: Final = 256 << 10
"""The largest record is shown whole."""

_CELL_TIME_LAG_MS: Final = 10_000
"""The logged cell time is up to 5 s old, so only a larger difference from the wall clock proves an outage."""

_KEYS: Final = re.compile(rb"(.*%s/[^/]+)/keys" % STATE, re.DOTALL)
_STATE_TTL: Final = re.compile(rb"([0-9]{1,9}(?:\.[0-9]+)?) s")
_BUCKETS: Final = tuple(f"/{bucket}".encode() for bucket in STATE_BUCKETS)


async def state_roots(view: AuthorizedView, time_slice: TimeSlice, chroots: Iterable[bytes] = ()) -> list[bytes]:
    """Return the znodes that may hold state: those with a quota, and those of the view's chroot and of `chroots`."""
    roots = {chroot + STATE + b"/" + name for chroot in (view.chroot, *chroots) for name in view.names(chroot + STATE)}
    for limited in list(view.tree.quotas.table):
        if (match := _KEYS.fullmatch(limited)) is not None and view.is_in_chroot(limited):
            roots.add(match[1])
        await time_slice.checkpoint()
    return sorted(roots)


async def state_usage(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return each service or system that has state, with its usage and its limits."""
    found = []
    for root in await state_roots(view, time_slice):
        keys = root + b"/keys"
        if _is_in_cell(view, root) and view.may_find(keys):
            parent, _, name = root.rpartition(b"/")
            found.append(
                {
                    "path": text(root),
                    "name": text(name),
                    "chroot": text(parent.removesuffix(STATE)),
                    "keys": usage_of(view, keys),
                    "responses": usage_of(view, root + b"/answers"),
                }
            )
        elif not view.may_find(keys) and keys in view.tree.nodes:
            view.denied.add(keys)
        await time_slice.checkpoint()
    return found


async def databases(view: AuthorizedView, chroots: Iterable[bytes], time_slice: TimeSlice) -> list[Document]:
    """Return each service whose state is in PostgreSQL, with the host and name of its database, and its lifetimes."""
    found = []
    for root in await state_roots(view, time_slice, chroots):
        if view.may_find(root) and (location := location_of(view, root)).store == POSTGRESQL:
            parent, _, name = root.rpartition(b"/")
            found.append(
                {
                    "name": text(name),
                    "chroot": text(parent.removesuffix(STATE)),
                    "database": location.database,
                    "lifetimes": _lifetimes(view, root),
                }
            )
    return found


def _lifetimes(view: AuthorizedView, root: bytes) -> list[Document]:
    """Return the `ttl_s` of each table that has one, and then the `state_ttl_s`, whose `table` is None.

    A replica cannot read PostgreSQL, so this is all that it knows about the expiry of a record there.
    """
    models = (view.record(root + b"/schemas", Schemas.decode) or Schemas()).models
    found: list[Document] = [
        {"table": one.template, "ttl_s": one.ttl_s} for one in models if one.is_table and one.ttl_s
    ]
    if recorded := _STATE_TTL.fullmatch(view.value(root) or b""):
        found.append({"table": None, "ttl_s": float(recorded[1])})
    return found


async def models_of(view: AuthorizedView, root: str, _: TimeSlice) -> tuple[ModelSchema, ...]:
    """Return the tables and views that a service has published."""
    return (view.record(f"{root}/schemas".encode(errors="surrogatepass"), Schemas.decode) or Schemas()).models


def location_of(view: AuthorizedView, root: bytes) -> Location:
    """Return where a state is; in the cell, unless the viewer can read something else."""
    return view.record(root + b"/location", Location.decode) or Location(CELL)


def _is_in_cell(view: AuthorizedView, root: bytes) -> bool:
    """Whether a znode holds state. Other programs may use /state too, and state that has moved leaves its directories."""
    location = location_of(view, root)
    return root + b"/keys" + _BUCKETS[-1] in view.tree.nodes and location.store == CELL


def usage_of(view: AuthorizedView, directory: bytes) -> Document:
    """Return the entries and bytes of a directory, and their limits. What the viewer cannot know is None."""
    usage: Document = dict.fromkeys(("count", "count_max", "bytes", "bytes_max"))
    if not view.may_list(directory):
        view.denied.update({directory} & view.tree.nodes.keys())
        return usage
    quota = view.tree.quotas.table.get(directory)
    if quota is None or view.value(b"/zookeeper/quota%s/zookeeper_limits" % directory) is None:
        buckets = (view.tree.nodes.get(directory + bucket) for bucket in _BUCKETS)
        return usage | {"count": sum(len(bucket.children or ()) for bucket in buckets if bucket is not None)}
    used = Usage.of_numbers(quota.limits, znodes=quota.znodes, size=quota.size)
    return {
        "count": used.entries,
        "count_max": None if used.entries_max is None else max(0, used.entries_max),
        "bytes": used.size,
        "bytes_max": used.size_max,
    }


def state_of(view: AuthorizedView, root: str, key: str) -> Document | None:
    """Return the state of one key; None if it has none or may not be read.

    The state is JSON as text, because a browser would round large numbers. Trying every bucket saves knowing the hash.
    An edit must name the state's `digest`, which is None unless the text is the whole state, unaltered.

    Args:
        view: of the viewer.
        root: the path of the service's state, such as `/state/shop`.
        key: as the service spells it.
    """
    keys, name = f"{root}/keys".encode(errors="surrogatepass"), f"/{state_znode_name(key)}".encode()
    for path in (keys + bucket + name for bucket in _BUCKETS):
        if (state := state_at(view, path)) is not None:
            shown = text(state[:_SHOWN_BYTES_MAX])
            return {
                "key": key,
                "znode": text(path),
                "value": shown,
                "bytes": len(state),
                "changed_ms": view.tree.nodes[path].mtime,
                "expires_ms": expiry_ms(view, path),
                "digest": digest_of(state) if shown.encode() == state else None,
            }
    return None


def expiry_ms(view: AuthorizedView, path: bytes) -> int | None:
    """Return the wall time at which a key's znode expires, which an outage postpones; None if it has no lifetime."""
    node = view.tree.nodes[path]
    if not isinstance(node, TtlZnode):
        return None
    by_wall_clock = node.mtime + ttl_of(node.owner)  # preferred, because it is the same in each response
    by_cell_time = view.wall_ms + node.due_ms - view.tree.cell_time_ms
    return by_cell_time if abs(by_cell_time - by_wall_clock) > _CELL_TIME_LAG_MS else by_wall_clock


def state_at(view: AuthorizedView, path: bytes) -> bytes | None:
    """Return the state in a key's znode, or whatever else it holds; None if it has expired or may not be read."""
    if (value := view.value(path)) is not None:
        with contextlib.suppress(UserError):
            value = StateValue.of(text(path), value).state
    return None if value is None or is_overdue(view.tree.nodes[path], view.tree.cell_time_ms) else value
