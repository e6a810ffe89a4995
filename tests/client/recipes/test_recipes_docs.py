"""docs/guide/locks.md: each recipe has a section with its promises and their limits.

`tests/test_docs.py` runs the examples.
"""

from __future__ import annotations

import re
from pathlib import Path

import synod

TEXT = (Path(__file__).parents[3] / "docs" / "guide" / "locks.md").read_text()
SECTIONS = dict(re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", TEXT, flags=re.DOTALL | re.MULTILINE))


def test_every_recipe_has_its_section():
    """Every public recipe has a section; guards are explained with fencing tokens."""
    guards = {"SqliteGuard", "TokenGuard", "StaleToken"}
    public = {
        name
        for name, package in synod._PACKAGES.items()
        if package == "client.recipes" and not name.startswith("Blocking")
    }
    assert public - guards == set(SECTIONS) - {"Fencing tokens", "Without asyncio", "Limits"}
    for name in public - guards:
        assert "```python\n" in SECTIONS[name]
        assert "\n- Promised: " in SECTIONS[name]
        assert "\n- Not promised: " in SECTIONS[name]
