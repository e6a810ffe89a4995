"""Runs the README's first program with the installed synod, on any system, and checks the results that never vary."""

import re
import subprocess
import sys
from pathlib import Path

readme = (Path(__file__).parent.parent / "README.md").read_text(encoding="utf-8")
program, shown = re.findall(r"```python\n(.*?)```.*?```text\n(.*?)```", readme, flags=re.DOTALL)[0]
printed = subprocess.check_output([sys.executable, "-"], input=program, encoding="utf-8", timeout=120)
print(printed, end="")

copies = re.compile(r"\{.*\}")
if not copies.search(printed) or copies.findall(printed) != copies.findall(shown):
    raise SystemExit(f"The copies of the nodes differ from those in the README:\n{shown}")
