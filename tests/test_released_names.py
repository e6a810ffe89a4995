"""What a program could call in the last release, it can still call in the same way.

This module is also the program that writes `released_names.json`. Run it only with the code of a release:
`PYTHONPATH=RELEASE/src python tests/test_released_names.py > tests/released_names.json`.
"""

from __future__ import annotations

import importlib
import inspect
import json
from pathlib import Path

PACKAGES = ("", ".client", ".recipes", ".balance", ".service", ".sim", ".wire", ".base")

MADE_BY_SYNOD = {"synod.balance.Lease", "synod.recipes.QueueItem", "synod.service.KeyLock"}
"""Programs get these objects, and cannot create them: their constructors take objects of private classes."""

SET_BY_INIT = {"synod.service.KeyLock.fencing_token", "synod.service.KeyLock.key", "synod.service.KeyLock.owner"}
"""Slots of the release that are plain attributes, which a class does not show."""


def parameters_of(thing):
    """Return the name, the place and whether it is required for each parameter; None if that is not known."""
    if inspect.isclass(thing):
        thing = thing.__init__ if inspect.isfunction(thing.__init__) else thing.__new__
    if not inspect.isroutine(thing) or not inspect.isfunction(getattr(thing, "__func__", thing)):
        return None
    return [
        (one.name, None if one.kind is one.KEYWORD_ONLY else place, one.default is one.empty)
        for place, one in enumerate(inspect.signature(thing).parameters.values())
        if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    ]


def surface():
    found = {}
    for package in (importlib.import_module(f"synod{name}") for name in PACKAGES):
        for name in package.__all__:
            thing = getattr(package, name)
            found[f"{package.__name__}.{name}"] = parameters_of(thing)
            for member in dir(thing) if inspect.isclass(thing) else ():
                if not member.startswith("_"):
                    found[f"{package.__name__}.{name}.{member}"] = parameters_of(getattr(thing, member, None))
    return found


def breaks(before, now):
    """Return what would break a call that fits the earlier parameters."""
    places = {name: place for name, place, _ in now}
    was_required = {name for name, _, is_required in before if is_required}
    moved = [
        f"{name} is gone or has moved" for name, at, _ in before if name not in places or at not in (None, places[name])
    ]
    return moved + [f"{name} is required" for name, _, is_required in now if is_required and name not in was_required]


def test_released_names_and_parameters_stay():
    released = json.loads(Path(__file__).with_name("released_names.json").read_text())
    present = surface()
    assert released.keys() - present.keys() == SET_BY_INIT
    broken = {
        name: why
        for name, before in released.items()
        if before and name not in MADE_BY_SYNOD and (why := breaks(before, present[name] or ()))
    }
    assert broken == {}


if __name__ == "__main__":
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(parameters)}" for name, parameters in surface().items())
    print(f"{{\n{lines}\n}}")
