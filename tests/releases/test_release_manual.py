"""Every name, argument, command and option in the manual of the previous release can still be used in the same way."""

import json
from pathlib import Path

from releases import PREVIOUS, previous_file
from releases.processes import NEW, SIDE_BY_SIDE, Site

pytestmark = SIDE_BY_SIDE

PROGRAM = Path(__file__).with_name("program_listing_parameters.py")


def breaks(before, now):
    """Yield what would break a call that fits the earlier parameters."""
    positions = {name: position for name, position, _ in now}
    for name, position, _ in before:
        if name not in positions:
            yield f"{name} is gone"
        elif position not in (None, positions[name]):
            yield f"{name} has moved"
    was_required = {name for name, _, is_required in before if is_required}
    for name, _, is_required in now:
        if is_required and name not in was_required:
            yield f"{name} is required"


def test_what_the_previous_manual_shows_takes_the_same_parameters(tmp_path):
    listing = tmp_path / "api.toml"
    listing.write_bytes(previous_file("website/api.toml"))
    before, now = (json.loads(Site(tmp_path).run(version, PROGRAM, listing)) for version in (PREVIOUS, NEW))
    assert {"synod.DistributedSystem.get_lock", "synod user add"} <= before.keys()
    assert sorted(before.keys() - now.keys()) == []
    assert [f"{name}: {fault}" for name in before for fault in breaks(before[name], now[name])] == []
