"""Each mutant still fits the code and names an existing test that kills it. `make mutants` runs them."""

from __future__ import annotations

from pathlib import Path

import pytest

from mutants.patches import DoesNotFitError, apply, fits
from mutants.run import HERE, ROOT, killer_of

PATCH = """# what it breaks
diff --git a/code.py b/code.py
--- a/code.py
+++ b/code.py
@@ -1,3 +1,3 @@
 before
-right
+wrong
 after
"""


def test_every_mutant_fits_the_code_and_names_its_killer() -> None:
    """A patch that no longer applies proves nothing. Without this test, only a run of all mutants would show it."""
    patches = sorted(HERE.rglob("*.patch"))
    assert len(patches) > 100
    assert [patch.name for patch in patches if not fits(patch, ROOT)] == []
    killers = {patch.name: killer_of(patch) for patch in patches}
    assert [name for name, killer in killers.items() if killer is None] == []
    gone = []
    for name, killer in killers.items():
        path, _, test = (killer or "").partition("::")
        function = f"def {test.partition('[')[0].rpartition('::')[2]}("
        if not path.startswith("sim ") and not (
            (ROOT / path).exists() and (not test or function in (ROOT / path).read_text())
        ):
            gone.append(name)
    assert gone == []


def test_a_patch_finds_its_place_by_the_text(tmp_path: Path) -> None:
    """The lines around the place may have changed. A patch changes exactly one place, or nothing."""
    code, patch = tmp_path / "code.py", tmp_path / "m.patch"
    patch.write_text(PATCH)
    code.write_text("new\nbefore\nright\nchanged\n")
    apply(patch, tmp_path)
    assert code.read_text() == "new\nbefore\nwrong\nchanged\n"
    for text in ("right\nright\n", "left\n", "    right\n"):
        code.write_text(text)
        with pytest.raises(DoesNotFitError):
            apply(patch, tmp_path)
        assert code.read_text() == text
    code.write_text("right\nx\nbefore\nright\nafter\n")
    apply(patch, tmp_path)
    assert code.read_text() == "right\nx\nbefore\nwrong\nafter\n", "the context tells which of two"
