"""The manual's configurations of reverse proxies."""

from __future__ import annotations

import re
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs" / "guide" / "running-services.md"
PAGES = {"nginx": GUIDE, "haproxy": GUIDE.parents[1] / "operations" / "proxy.md"}


def configuration(proxy: str, directory: Path, port: int, machines: tuple[int, int]) -> list[str]:
    """Write the guide's text, with other ports; return the command."""
    [text] = re.findall(rf"```{proxy}\n(.*?)```", PAGES[proxy].read_text(), flags=re.DOTALL)
    for number, machine in enumerate(machines, 1):
        text, count = re.subn(rf"10\.0\.0\.{number}:8000", f"127.0.0.1:{machine}", text)
        assert count == 1
    text, count = re.subn(r"(listen |bind )(?:0\.0\.0\.0:)?80\b", rf"\g<1>127.0.0.1:{port}", text)
    assert count == 1
    file = directory / proxy
    if proxy == "haproxy":
        file.write_text(text)
        return ["haproxy", "-db", "-f", str(file)]
    ways = "".join(
        f"{kind}_temp_path {directory}/{kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    file.write_text(f"pid {directory}/pid; events {{}} http {{ access_log off; {ways}\n{text}}}")
    return ["nginx", "-c", str(file), "-e", "stderr", "-g", "daemon off; master_process off;"]
