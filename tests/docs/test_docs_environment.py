"""The reference of environment variables agrees with the code."""

from __future__ import annotations

import re

from _docs import ROOT, page


def test_every_variable_is_listed() -> None:
    """The page lists each `SYNOD_` variable that the package or its build uses, and no others."""
    sources = [*(ROOT / "src").rglob("*.py"), ROOT / "hatch_build.py"]
    used = {name for path in sources for name in re.findall(r'"(SYNOD_[A-Z_]+)"', path.read_text())}
    listed = set(re.findall(r"`(SYNOD_[A-Z_]+)`", page("reference/configuration")))
    assert {re.sub(r"(?<=^SYNOD_DEMO_).*", "", name) for name in used} == listed
