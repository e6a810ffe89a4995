"""Paste the README's commands in order, from a new virtual environment to two deployments that each lose a machine.

`make readme` runs this. It is a script and not a test, because pip needs the package index, and because it enters network
namespaces, as root. Each machine has a temporary home directory, and all share one virtual environment.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from bench._join_machines import LAPTOP, Cluster, Machine, cluster_of, until

from _docs import README, ROOT, blocks, example, without_variation
from synod.tools.torment import why_no_namespaces

STEPS = (
    "install",
    "nodes",
    "nodes-secret",
    "nodes-deploy",
    "serve",
    "call",
    "secret",
    "deploy",
    "proxy",
    "call-proxy",
    "call-after-kill",
)
"""The names of the README's blocks that this script runs. It fails unless it has taken all of them, in this order."""

BASH = ("bash", "-e", "-c")
INSTALL_S = 600
taken: list[str] = []


def step(name: str) -> str:
    """The commands of a block."""
    taken.append(name)
    commands = example(README, name)
    print(commands, end="", flush=True)
    return commands


def promised(name: str) -> str:
    """The output that the README shows for a block. It has one response on each line, but curl prints no line breaks."""
    return example(README, f"{name}-output").replace("\n", "")


class Terminal:
    """A shell with access to the package index, which keeps its variables and directory from one paste to the next."""

    def __init__(self, home: Path) -> None:
        self._saved = home / "variables"
        self.variables = {
            "XDG_CONFIG_HOME": str(Path.home() / ".config"),  # pip's configuration
            **{key: value for key, value in os.environ.items() if not key.startswith(("SYNOD_", "PYTHON"))},
            "HOME": str(home),
            "PWD": str(ROOT),
            "PATH": f"{sys.base_prefix}/bin:/usr/bin:/bin",  # the system's own python3 may be too old
            "PIP_CONSTRAINT": str(ROOT / "constraints.txt"),
        }

    @property
    def directory(self) -> Path:
        return Path(self.variables["PWD"])

    def paste(self, commands: str) -> str:
        """Run commands, which must succeed, and return their output."""
        command = [*BASH, f'{commands}\nenv -0 >"$0"', self._saved]
        output = subprocess.check_output(command, cwd=self.directory, env=self.variables, text=True, timeout=INSTALL_S)
        self.variables = dict(entry.split("=", 1) for entry in self._saved.read_text().split("\0") if entry)
        return output


def counted(machine: Machine) -> list[tuple[str, int]]:
    """The worker and the result of each request that `nodes.py` has printed on this machine."""
    lines = re.findall(r"^(\S+) counts (\d+)\n", machine.log.read_text(), flags=re.MULTILINE)
    return [(worker, int(visits)) for worker, visits in lines]


async def check_counting(cluster: Cluster) -> None:
    """Each machine's requests reach all three workers. After `a` is killed, they reach the other two, and no count repeats."""
    a, b, c = (cluster[name] for name in "abc")

    async def served(caller: Machine, workers: str, *, skip: int = 0) -> None:
        what = f"responses to {caller.name} from the workers {workers}"
        await until(lambda: {worker for worker, _ in counted(caller)[skip:]} == set(workers), what, every_s=0.5)

    for caller in (a, b, c):
        await served(caller, "abc")
    with cluster.cable_cut("a"):  # a machine without power closes no connections
        a.kill()
        for caller in (b, c):
            await served(caller, "bc", skip=len(counted(caller)) + 1)  # one response may precede the kill
    counts = [visits for caller in (a, b, c) for _, visits in counted(caller)]
    assert len(counts) == len(set(counts)), sorted(counts)


async def main(home: Path) -> None:
    terminal = Terminal(home)
    terminal.paste(step("install"))
    assert terminal.directory.is_relative_to(home), "the programs would be saved in the clone"
    for program in blocks("python"):
        (terminal.directory / program.splitlines()[0].removeprefix("# ")).write_text(program)
    assert without_variation(terminal.paste(step("nodes"))) == without_variation(example(README, "nodes-output"))
    variables = {"PATH": terminal.variables["PATH"], "PYTHONPATH": "", "PYTHONUNBUFFERED": "1", "no_proxy": "*"}

    def start(machine: Machine, commands: str) -> None:
        machine.process = machine.launch([commands], variables, machine.log, program=BASH)

    async with cluster_of(home, "abc") as cluster:
        for machine in cluster.machines.values():
            for program in ("nodes.py", "bank.py"):
                shutil.copy(terminal.directory / program, machine.directory)
        laptop = cluster[LAPTOP]

        async def on_laptop(commands: str) -> str | None:
            """The output, or None if a command fails."""
            output = laptop.directory / "output"
            output.unlink(missing_ok=True)
            process = laptop.launch([commands], variables, output, program=BASH)
            await until(lambda: process.poll() is not None, f"the end of {commands}")
            return None if process.returncode else output.read_text()

        async def ready(host: str, port: int = 8000) -> None:
            probe = f"curl -fs http://{host}:{port}/.synod/ready && echo ready"
            await until(lambda: on_laptop(probe), f"a response from {host}", every_s=0.5)

        async def call(name: str) -> None:
            output = await on_laptop(step(name))
            assert output == promised(name), output

        async def deploy(secret_step: str, secret_file: str, deploy_step: str) -> None:
            assert await on_laptop(step(secret_step)) == ""
            commands = step(deploy_step)
            for name in "abc":
                shutil.copy(laptop.directory / secret_file, cluster[name].directory)
                start(cluster[name], commands)

        await deploy("nodes-secret", "nodes-secret", "nodes-deploy")
        await check_counting(cluster)
        for name in "bc":
            cluster[name].kill()

        start(laptop, step("serve"))
        await ready("127.0.0.1")
        await call("call")
        laptop.kill()

        await deploy("secret", "synod-secret", "deploy")
        for name in "abc":
            await ready(name)
        start(laptop, step("proxy"))
        await ready("127.0.0.1", 8080)
        await call("call-proxy")

        with cluster.cable_cut("a"):  # a machine without power closes no connections
            cluster["a"].kill()
            await call("call-after-kill")
    assert tuple(taken) == STEPS
    print("The README's commands work, and the count and the balances have survived the loss of a machine.")


if __name__ == "__main__":
    if reason := why_no_namespaces():
        raise SystemExit(f"cannot run the README's deployment: {reason}")
    with tempfile.TemporaryDirectory(prefix="synod-readme-") as directory:
        os.environ["TMPDIR"] = directory  # killed processes leave their temporary files
        asyncio.run(main(Path(directory)))
