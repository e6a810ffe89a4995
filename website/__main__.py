"""`python -m website build` writes the site to site/, and checks its links. `python -m website serve` shows the site.

Further arguments are passed to Zensical. `python -m website reference` updates the generated pages in docs/.
"""

import subprocess
import sys

from .links import dead_links
from .pages import ROOT, stage, write_reference

STAGED = ROOT / "build" / "docs"
"""The `docs_dir` of zensical.toml."""
SITE = ROOT / "site"


def main() -> int:
    """Write the reference, or run Zensical. A build fails if the site has a dead link."""
    if sys.argv[1:] == ["reference"]:
        write_reference()
        return 0
    code = run_zensical()
    if code or "build" not in sys.argv:
        return code
    dead = dead_links(SITE)
    sys.stderr.writelines(f"dead link in {line}\n" for line in dead)
    return 1 if dead else 0


def run_zensical() -> int:
    """Keep Zensical's input up to date until it exits, and return its exit code."""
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
