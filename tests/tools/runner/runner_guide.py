"""The manual's configurations of reverse proxies."""

import re
from pathlib import Path

from synod.tools.proxy import ProxyOptions
from synod.tools.proxy._config import standalone_config
from synod.tools.proxy._machines import Address, Machines

GUIDE = Path(__file__).parents[3] / "docs" / "guide" / "running-services.md"


def configuration(proxy: str, directory: Path, port: int, machines: tuple[int, int]) -> list[str]:
    """Write the guide's text, or that of `synod proxy --print-config`, with other ports; return the command."""
    file = directory / proxy
    if proxy == "haproxy":
        weights = {Address.parse(f"127.0.0.1:{machine}"): 256 for machine in machines}
        options = ProxyOptions("shop", "127.0.0.1", port, "weighted")
        file.write_text(standalone_config(Machines(weights, True), options, Address.parse(f"127.0.0.1:{port}")))
        return ["haproxy", "-db", "-f", str(file)]
    [text] = re.findall(r"```nginx\n(.*?)```", GUIDE.read_text(), flags=re.DOTALL)
    for number, machine in enumerate(machines, 1):
        text, count = re.subn(rf"10\.0\.0\.{number}:8000", f"127.0.0.1:{machine}", text)
        assert count == 1
    assert text.count("listen 80;") == 1
    return nginx_command(directory, text.replace("listen 80;", f"listen 127.0.0.1:{port};"))


def nginx_command(directory: Path, text: str) -> list[str]:
    """Write a configuration with this text in its `http` block; return the command."""
    file = directory / "nginx"
    ways = "".join(
        f"{kind}_temp_path {directory}/{kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    file.write_text(f"pid {directory}/pid; events {{}} http {{ access_log off; {ways}\n{text}}}")
    return ["nginx", "-c", str(file), "-e", "stderr", "-g", "daemon off; master_process off;"]
