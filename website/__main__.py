"""`python -m website build` writes the site to site/. `python -m website serve` shows it, and follows edits in docs/.

Further arguments are passed to Zensical. `python -m website reference` updates the generated pages in docs/.
"""

from __future__ import annotations

import subprocess
import sys

from .pages import ROOT, stage, write_reference

STAGED = ROOT / "build" / "docs"
"""The `docs_dir` of zensical.toml."""


def main() -> int:
    """Write the reference, or run Zensical and keep its input up to date until it exits."""
    if sys.argv[1:] == ["reference"]:
        write_reference()
        return 0
    stage(STAGED)
    with subprocess.Popen([sys.executable, "-m", "zensical", *sys.argv[1:]], cwd=ROOT) as zensical:
        try:
            while True:
                try:
                    return zensical.wait(timeout=1 if "serve" in sys.argv else None)
                except subprocess.TimeoutExpired:
                    stage(STAGED)
        except KeyboardInterrupt:
            return 130
        finally:
            zensical.terminate()


if __name__ == "__main__":
    sys.exit(main())
