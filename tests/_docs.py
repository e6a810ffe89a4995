"""Read the pages of the manual, and run their examples.

`tests/docs/test_docs_examples.py` runs every Python block of the manual. A comment on the line before a block changes
that: `<!-- example: NAME -->` leaves the block to the test that calls `example(page, "NAME")`, and `<!-- fragment -->`
marks a few lines that cannot run alone and are only compiled.
"""

import asyncio
import contextlib
import re
import textwrap
from pathlib import Path
from typing import Any

import synod

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
DOCUMENTS = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.rglob("*.md"))]
README = (ROOT / "README.md").read_text()


def page(name: str) -> str:
    """The text of a page, such as `guide/locks`."""
    return (DOCS / f"{name}.md").read_text()


def blocks(language: str, text: str = README) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, flags=re.DOTALL | re.MULTILINE)


def example(text: str, name: str) -> str:
    """The code block, in any language, that follows `<!-- example: NAME -->`."""
    [code] = re.findall(
        rf"^ *<!-- example: {name} -->\n+ *```[^\n]*\n(.*?)^ *```", text, flags=re.DOTALL | re.MULTILINE
    )
    return textwrap.dedent(code)


def rows(text: str, name: str) -> list[list[str]]:
    """The cells of a marked table, without its head."""
    block = text.split(f"<!-- table: {name} -->\n")[1].split("\n\n")[0]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in block.splitlines()[2:]]


def empty(hosts: str) -> None:
    """Delete what other examples have left."""
    with synod.BlockingCell(hosts) as cell:
        for name in set(cell.children("/")) - {"zookeeper"}:
            with contextlib.suppress(synod.NoNode):  # the cell removes empty containers by itself
                cell.delete(f"/{name}", recursive=True)


def at(hosts: str, code: str) -> str:
    """An example with the addresses of this cell."""
    return re.sub(r'(synod\.connect|BlockingCell)\("[^"]*"', rf'\1("{hosts}"', code)


def paste(code: str, hosts: str) -> None:
    """Run an example as a file of its own, or else inside the `async with` of the first example of the client."""
    if re.search("^import ", code, flags=re.MULTILINE):
        exec(compile(at(hosts, code), "<example>", "exec", dont_inherit=True), {"__name__": "__main__"})
        return
    names: dict[str, Any] = {"synod": synod, "asyncio": asyncio}
    exec("async def pasted(cell):\n" + textwrap.indent(code, "    "), names)

    async def main() -> None:
        async with synod.connect(hosts) as cell, asyncio.timeout(30):
            await names["pasted"](cell)

    asyncio.run(main())


def without_variation(output: str) -> list[str]:
    """The sorted lines that the README's first program prints, without its numbers and its leader, which vary between runs.

    Its voters vary too: a slow node can learn of the commit before it has voted, and two votes can arrive together.
    Any node can count first, so the nodes of the first three counts follow the lines, sorted.
    """
    output = output.replace("3 of 3 votes", "2 of 3 votes: a majority is enough, so it waits for no more")
    varying = r"(?<=slot )\d+|(?<=token )\d+|^node\d(?=  (proposes|votes|commits)| counts)"
    turns = sorted(re.findall(r"^node\d(?= counts [123]$)", output, flags=re.MULTILINE))
    return sorted(set(re.sub(varying, "N", output, flags=re.MULTILINE).splitlines())) + turns


def printed(code: str) -> list[str]:
    """The output that the comments of an example promise."""
    return re.findall(r"^ *print\(.*\) +# (.*)$", code, flags=re.MULTILINE)
