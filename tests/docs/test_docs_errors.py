"""The reference of exceptions agrees with the code."""

import re
from collections.abc import Iterator

from website import tables

import synod
import synod.framework.distributed_system.workers
import synod.framework.service.keys
import synod.jobs
import synod.recipes
import synod.service
import synod.settings
import synod.stores
from _docs import page, rows


def errors_below(kind: type[Exception]) -> Iterator[type[Exception]]:
    """The subclasses that a user's program may meet; the commands and the simulator have some of their own."""
    for error in kind.__subclasses__():
        if re.match(
            r"synod\.(base|client|formats|framework\.(_errors|balance|distributed_system|jobs|keys|service|settings|stores))\b",
            error.__module__,
        ):
            yield error
            yield from errors_below(error)


def test_every_error_is_explained() -> None:
    """The generated list has each class, under the heading that says whether the operation was applied."""
    unknown = tables.errors().partition("## The outcome is unknown")[2].partition("##")[0]
    name = re.compile(r"^- `[\w.]+\.(\w+)`: \w", flags=re.MULTILINE)
    known = {error.__name__: error for error in errors_below(synod.SynodError) if error.__name__[0] != "_"}
    # synod handles these, or callers catch their base class.
    internal = {"UnreadableTable", "LenderLost", "OwnKey", "BadKeyArgument", "OwnerUnreachable", "KeyExpired"}
    internal |= {"UnfinishedRequest", "NotPlain", "UnsavedChange"}
    assert set(known) - set(name.findall(tables.errors())) == internal
    assert set(name.findall(unknown)) == {
        key for key, error in known.items() if issubclass(error, synod.OutcomeUnknown) and key not in internal
    }


def test_the_common_errors_are_listed_with_their_base_class() -> None:
    for base, _, errors in rows(page("reference/errors"), "kinds"):
        for name in re.findall(r"\w+", errors):
            assert issubclass(getattr(synod, name), getattr(synod, base.strip("`"))), name
