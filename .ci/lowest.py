"""Prints constraints: the lowest versions that pyproject.toml allows for direct dependencies, and the usual test tools.

Pip chooses the indirect dependencies, as the versions in constraints.txt fit only the newer direct ones.
"""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
document = tomllib.loads((ROOT / "pyproject.toml").read_text())
direct = document["project"]["dependencies"]
tools = {re.match(r"[\w-]+", requirement).group() for requirement in document["dependency-groups"]["test"]}

for requirement in direct:
    name, version = re.match(r"([\w-]+)>=([\d.]+)", requirement).groups()
    print(f"{name}=={version}")
for line in (ROOT / "constraints.txt").read_text().splitlines():
    if line.partition("==")[0] in tools:
        print(line)
