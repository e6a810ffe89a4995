"""The guide's recipes for lists, queues, imports and deletions work as they are printed."""

import asyncio
import subprocess
import sys
from datetime import date
from types import ModuleType

import pytest

from _cells import clean_environment
from _docs import ROOT, example, page

TABLES = page("guide/tables")
IMPORT = (ROOT / "examples" / "import_members.py").read_text()
CHECK = """
import asyncio
import httpx
from library import *

@app.transaction
async def lend(numbers: range) -> None:
    for number in numbers:
        await loans.add(Loan(book="emma" if number else "other", member=f"m{number}", due=date.min + timedelta(number)))
        (await members.get(f"m{number}")).borrowed += 1

async def main():
    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://library") as client:
        assert await members.count() == 450
        await lend(range(450))
        listed = (await client.get("/loans?offset=449")).json()
        assert listed == {"loans": [{"book": "emma", "email": "449@example.com"}], "borrowed": 450}, listed
        await app.transaction(send)()
        await app.run_calls()
        while await loans.count(book="emma"):
            await asyncio.sleep(0.01)
        assert await loans.count() == 1

async def send():
    delete_loans.send("emma")

asyncio.run(main())
"""


def test_members_are_imported_and_listed_and_their_loans_deleted(synod_cell, tmp_path):
    def run(code):
        environment = clean_environment() | {"SYNOD_CELL": synod_cell.hosts}
        command = [sys.executable, "-c", code]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    def import_members(rows, script=IMPORT):
        (tmp_path / "members.csv").write_text("\n".join(["name,email", *rows]), encoding="utf-8-sig")
        return run(script)

    parts = [example(TABLES, name) for name in ("library", "library-list", "library-delete")]
    (tmp_path / "library.py").write_text("\n".join(parts))
    rows = [f"m{number},{number}@example.com" for number in range(450)]
    for wrong, reason in (
        ("copy,1@example.com", "Taken"),
        ("long,long@example.com,more", "too many or too few columns"),
        ("short", "too many or too few columns"),
        ('open,"open@example.com', "unexpected end of data"),
    ):
        said = import_members([*rows[:210], wrong, rows[210]]).stderr
        assert reason in said
        assert "See line 212 of members.csv." in said
    short = example(TABLES, "library-import")
    for result in import_members(rows[:320]), import_members([*rows, rows[-1]], short), run(CHECK):
        assert result.returncode == 0, result.stderr


async def test_concurrent_callers_take_each_waiting_record_once_and_the_oldest_first(synod_cell):
    library = ModuleType("library")
    exec(example(TABLES, "library") + example(TABLES, "library-queue"), vars(library))

    @library.app.transaction
    async def report() -> None:
        for day, book in enumerate("dcba", 1):
            await library.repairs.add(library.Repair(book=book, reported=date(2027, 1, day)))

    async with library.app.connect():
        await report()
        assert (await library.take_repair()).book == "d"
        taken = await asyncio.gather(*(library.take_repair() for _ in range(4)))
    assert sorted(repair.book for repair in taken if repair) == ["a", "b", "c"]


@pytest.fixture
def import_file(synod_cell, tmp_path, monkeypatch):
    """A function that runs the script on a file's text, and returns the stored addresses."""
    library = ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", library)
    monkeypatch.chdir(tmp_path)
    exec(example(TABLES, "library"), vars(library))

    def run(text, *, saved_as="utf-8", read_as="utf-8-sig"):
        (tmp_path / "members.csv").write_bytes(text.encode(saved_as))
        exec(IMPORT.replace("utf-8-sig", read_as), vars(library))
        return {member.name: member.email for member in library.members.blocking.find()}

    return run


@pytest.mark.parametrize(
    "text",
    [
        "Name,Email\nann,a@x\nann,b@x\n",
        '\ufeff"EMAIL";"Name";"City, state"\r\na@x;ann;a,b\r\nb@x;ann;\r\n',
        "name , email\nann, a@x\nann, b@x\n\n",
        "name\temail\nann\ta@x\nann\tb@x",
    ],
    ids=["capitals", "semicolons-and-bom", "spaces", "tabs"],
)
def test_the_import_reads_exports_of_spreadsheets_and_prints_what_it_skips(import_file, capsys, text):
    assert import_file(text) == {"ann": "a@x"}
    assert capsys.readouterr().out == "Skipped line 3: ann exists.\n"


@pytest.mark.parametrize(("text", "column"), [("name,mail\nann,a", "email"), ("", "name"), ("name,Name,email", "name")])
def test_the_import_names_a_missing_or_repeated_column(import_file, text, column):
    with pytest.raises(ValueError, match=f"needs one column '{column}'"):
        import_file(text)


@pytest.mark.parametrize("encoding", ["gbk", "utf-16"])
def test_the_import_says_how_to_read_another_encoding(import_file, encoding):
    text = "name,email\r\n张三,a@x\r\n"
    with pytest.raises(SystemExit, match=f'Set ENCODING.*"{encoding}"'):
        import_file(text, saved_as=encoding)
    assert import_file(text, saved_as=encoding, read_as=encoding) == {"张三": "a@x"}
