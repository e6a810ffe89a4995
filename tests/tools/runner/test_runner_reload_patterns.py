"""The globs of `--reload-include` and `--reload-exclude`."""

import pytest

from synod.tools.runner._reload import Sources

PAGES = ["templates/a.html", "templates/x/b.html", "templates/x/y/c.html"]


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        *((each, PAGES) for each in ("templates/**/*.html", "**/*.html", "templates", "./templates/", "templates/**")),
        ("ROOT/templates/**/*.html", PAGES),
        ("templates/*.html", PAGES[:1]),
        ("*.html, *.yaml", [*PAGES, "config.yaml"]),
        ("html", []),
        ("project", []),
    ],
)
def test_a_pattern_selects_files_or_is_reported(tmp_path, monkeypatch, pattern, matched):
    """Both options read a pattern in the same way, and an exclusion wins."""
    root, names = tmp_path / "project", [*PAGES, "config.yaml"]
    (root / "templates/x/y").mkdir(parents=True)
    for name in names:
        (root / name).touch()
    monkeypatch.chdir(root)
    patterns = [pattern.replace("ROOT", str(root))]
    including, excluding = Sources([root], patterns), Sources([root], ["*"], patterns)
    assert [name for name in names if including.includes(root / name)] == matched
    assert [name for name in names if not excluding.includes(root / name)] == matched
    assert including.unmatched() == ([] if matched else patterns)


def test_python_files_can_be_excluded(tmp_path):
    sources = Sources([tmp_path], excluded=["flycheck_*.py"])
    assert sources.includes(tmp_path / "shop.py")
    assert not sources.includes(tmp_path / "flycheck_shop.py")
