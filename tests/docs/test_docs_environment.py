"""The reference of environment variables agrees with the code."""

import re

from _docs import ROOT, page

# synod passes these to its own child processes. The modules that set them say what they mean.
INTERNAL = re.compile(
    r"SYNOD_(PARENT_PID|PARENT_PIPE|SUPERVISOR_\w+|HEARTBEAT_PIPE|HANDOVER_PIPE|FROM_DJANGO|DEMO_\w*)"
)


def test_every_variable_is_listed() -> None:
    """The page lists each `SYNOD_` variable that the package or its build uses, except the internal ones, and no others."""
    sources = [*(ROOT / "src").rglob("*.py"), ROOT / "hatch_build.py"]
    used = {name for path in sources for name in re.findall(r'"(SYNOD_[A-Z_]+)"', path.read_text())}
    listed = set(re.findall(r"`(SYNOD_[A-Z_]+)`", page("reference/configuration")))
    assert {name for name in used if not INTERNAL.fullmatch(name)} == listed
