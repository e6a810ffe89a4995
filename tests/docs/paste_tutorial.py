"""Follow the tutorial as written, from its first file to the crash of all its instances.

`test_docs_tutorial.py` runs this in a process of its own, because it enters network namespaces, as root.
"""

import asyncio
import os
import re
import sys
from pathlib import Path

from bench._join_machines import LAPTOP, Cluster, Machine, cluster_of, until

from _docs import example, page

TUTORIAL = page("start/tutorial")
BASH = ("bash", "-e", "-c")
VARIABLES = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "no_proxy": "*"}


class Reader:
    """Somebody who pastes the blocks of the tutorial into a laptop's terminals and files."""

    def __init__(self, cluster: Cluster) -> None:
        self.laptop = cluster[LAPTOP]
        self.pasted: list[str] = []

    def block(self, name: str) -> str:
        self.pasted.append(example(TUTORIAL, name))
        return self.pasted[-1]

    def save(self, file: str, program: str) -> None:
        """Replace a file in one step, so that the service reloads once."""
        draft = self.laptop.directory / "draft"
        draft.write_text(program)
        draft.replace(self.laptop.directory / file)

    async def run(self, commands: str) -> tuple[int, str]:
        """Return the exit code and the output of commands in the second terminal."""
        output = self.laptop.directory / "output"
        output.unlink(missing_ok=True)
        process = self.laptop.launch([commands], VARIABLES, output, program=BASH)
        await until(lambda: process.poll() is not None, f"the end of {commands}")
        return process.returncode, output.read_text()

    async def succeed(self, commands: str) -> None:
        code, output = await self.run(commands)
        assert code == 0, (commands, output)

    async def see(self, name: str) -> None:
        """Run each command of a console block once, and compare its output."""
        lines = self.block(name).splitlines()
        for command, shown in zip(lines[::2], lines[1::2], strict=True):
            result = await self.run(command.removeprefix("$ "))
            assert result == (0, shown), (command, result)

    async def see_later(self, command: str, shown: str) -> None:
        async def is_shown() -> bool:
            return await self.run(command.removeprefix("$ ")) == (0, shown)

        await until(is_shown, f"{shown!r} from {command}", every_s=0.2)

    def instances(self) -> list[str]:
        return re.findall(r"instance (\d+) is ready", self.laptop.log.read_text())

    async def started(self, count: int) -> None:
        """Wait until this many instances have become ready since the tutorial began."""
        await until(lambda: len(self.instances()) >= count, f"instance {count}")


def start(machine: Machine, commands: str) -> None:
    machine.process = machine.launch([commands], VARIABLES, machine.log, program=BASH)


async def develop(reader: Reader) -> None:
    reader.save("bank.py", bank := reader.block("accounts"))
    start(reader.laptop, reader.block("develop"))
    await reader.started(1)
    await reader.see("accounts-requests")

    reader.save("bank.py", bank := bank + reader.block("transfers"))
    await reader.started(2)
    await reader.see("transfers-requests")

    reader.save("bank.py", bank := bank + reader.block("gifts"))
    await reader.started(3)
    await reader.see("gifts-requests")
    await reader.see_later(*reader.block("gifts-later").splitlines())

    reader.save("bank.py", bank + reader.block("lists"))
    await reader.started(4)
    await reader.see("lists-requests")
    reader.laptop.kill()

    reader.save("test_bank.py", reader.block("tests"))
    await reader.succeed(reader.block("pytest"))


async def crash(reader: Reader) -> None:
    before = len(reader.instances())
    start(reader.laptop, reader.block("instances"))
    await reader.started(before + 3)
    await reader.see("before-kill")
    pids = iter(reader.instances()[before:])
    await reader.succeed(re.sub(r"\d{4}", lambda _: next(pids), reader.block("kill")))
    await reader.started(before + 6)
    await reader.see("after-kill")
    reader.laptop.kill()


async def main(directory: Path) -> None:
    async with cluster_of(directory, "") as cluster:
        reader = Reader(cluster)
        await develop(reader)
        await crash(reader)
    assert reader.pasted == re.findall(r"^```\w+\n(.*?)^```", TUTORIAL, flags=re.DOTALL | re.MULTILINE)


if __name__ == "__main__":
    os.environ["TMPDIR"] = sys.argv[1]  # killed processes leave their temporary files
    asyncio.run(main(Path(sys.argv[1])))
