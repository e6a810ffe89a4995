"""Import members.csv, with the columns `name` and `email`, into the library of docs/guide/tables.md.

Save this script beside that guide's `library.py`, and run it with a configured cell. It accepts commas, semicolons and tabs.
"""

# ruff: noqa: T201, ASYNC230, ASYNC240 -- a script prints, and may block on its file

import asyncio
import csv
from itertools import islice
from pathlib import Path

from library import Member, app, members

ENCODING = "utf-8-sig"


@app.transaction
async def add_members(rows: list[tuple[int, dict[str, str]]]) -> list[str]:
    """Add one batch of rows with their line numbers, and return a message for each name that exists."""
    known = await members.get_many(row["name"] for _, row in rows)
    skipped = []
    for line, row in rows:
        try:
            if None in row or None in row.values():
                raise ValueError("the row has too many or too few columns")
            if row["name"] in known:
                skipped.append(f"Skipped line {line}: {row['name']} exists.")
            else:
                known[row["name"]] = await members.add(Member(name=row["name"], email=row["email"]))
        except Exception as error:  # any error is raised again, with its line
            error.add_note(f"See line {line} of members.csv.")
            raise
    return skipped


async def main() -> None:
    """Import the file in batches of 100 rows. After an invalid row, the earlier batches remain saved."""
    try:
        Path("members.csv").read_text(ENCODING)
    except UnicodeError:
        raise SystemExit(f'members.csv is not {ENCODING}. Set ENCODING, for example to "gbk" or "utf-16".') from None
    async with app.connect():
        with Path("members.csv").open(newline="", encoding=ENCODING) as file:
            delimiter = max(",;\t", key=file.readline().count)
            file.seek(0)
            reader = csv.DictReader(file, delimiter=delimiter, skipinitialspace=True, strict=True)
            reader.fieldnames = [name.strip().lower() for name in reader.fieldnames or []]
            for column in ("name", "email"):
                if reader.fieldnames.count(column) != 1:
                    raise ValueError(f"members.csv needs one column {column!r}, but has {reader.fieldnames}")
            try:
                while rows := [(reader.line_num, row) for row in islice(reader, 100)]:
                    for message in await add_members(rows):  # print here, because a transaction can run again
                        print(message)
            except csv.Error as error:
                error.add_note(f"See line {reader.line_num + 1} of members.csv.")
                raise


asyncio.run(main())
