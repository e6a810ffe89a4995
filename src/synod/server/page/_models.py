"""The stored records that do not fit a table or a view, as the instances have recorded them beside their schemas."""

from collections.abc import Iterable
from typing import Final

from synod.formats.state import SCHEMAS, Schemas

from ._authorized_view import AuthorizedView, Document, text
from ._state import STATE, location_of, state_roots
from ._time_slice import TimeSlice

REFUSAL_SHOWN_MS: Final = 3_600_000
"""For how long a refused release is reported. Nothing tells that its team has given it up."""


async def model_misfits(view: AuthorizedView, time_slice: TimeSlice, chroots: Iterable[bytes]) -> list[Document]:
    """Return a row for each table and view with such a record. `chroots` are searched for state in PostgreSQL."""
    rows = []
    for root in await state_roots(view, time_slice, chroots):
        path = b"%s/%s" % (root, SCHEMAS.encode())
        if view.value(path) is None:
            view.denied.update({path} & view.tree.nodes.keys())
        schemas = view.record(path, Schemas.decode) or Schemas()
        # Only a running instance would notice a repair. The other znodes in `clients` have no such prefix.
        is_followed = any(name.startswith((b"tables-", b"keys-")) for name in view.names(root + b"/clients"))
        is_recent = view.wall_ms - schemas.refused_ms < REFUSAL_SHOWN_MS
        parent, _, name = root.rpartition(b"/")
        rows += [
            {
                "name": text(name),
                "chroot": text(parent.removesuffix(STATE)),
                "store": location_of(view, root).store,
                "template": model.template,
                "model": model.model,
                "is_table": model.is_table,
                "is_refused": is_refused,
                "key": example.key,
                "reason": example.reason,
                "is_rename": example.is_rename,
                "is_changed": is_changed,
            }
            for is_refused, models in ((True, schemas.refused * is_recent), (False, schemas.models * is_followed))
            for model in models
            for is_changed, example in ((False, model.misfit), (True, model.changed))
            if example is not None and not (is_refused and is_changed)
        ]
        await time_slice.checkpoint()
    return rows
