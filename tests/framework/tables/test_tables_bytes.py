"""Records with bytes are found by their values in both stores, and options that a table ignores get a warning."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import base64
import dataclasses
from typing import Annotated

import pydantic
import pytest
from fastapi import FastAPI

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options

CONTENTS = [b"\xff", b"\xfe" * 200, b"/w==", b"b/w==", b"", b"a\0b"]


class File(pydantic.BaseModel):
    id: int
    digest: bytes
    secret: pydantic.SecretBytes | None
    encoded: pydantic.Base64Bytes


class HexFile(File):
    model_config = pydantic.ConfigDict(ser_json_bytes="hex", val_json_bytes="hex")


class HiddenHexFile(HexFile):
    digest: bytes = pydantic.Field(exclude=True)


@pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)
@pytest.mark.parametrize("model", [File, HexFile, HiddenHexFile])
async def test_bytes_are_found_and_can_be_unique(options, model):
    app = synod.Service("files", FastAPI(), **options)
    files = app.table("/files/{id}", model, unique=["digest", "encoded"])

    def file(number, data, encoded):
        return model(id=number, digest=data, secret=data, encoded=base64.b64encode(encoded))

    @app.transaction
    async def add(record):
        await files.add(record)

    async with app:
        for number, data in enumerate(CONTENTS):
            await add(file(number, data, data))
        for number, data in enumerate(CONTENTS):
            for name in "digest", "secret", "encoded":
                assert await files.find(**{name: data}) == [file(number, data, data)], name
            for duplicate in file(99, data, b"new"), file(99, b"new", data):
                with pytest.raises(synod.Taken):
                    await add(duplicate)
        assert await files.count(digest__in=CONTENTS[:2]) == 2
        assert await files.count(digest__ne=b"\xff") == len(CONTENTS) - 1


@dataclasses.dataclass
class ColumnOptions:
    """Like the metadata that SQLModel's `Field` leaves on a field."""

    unique: bool = False
    index: bool = False


def test_an_index_of_sqlmodel_gets_a_warning_until_the_table_declares_it(caplog):
    class Hero(pydantic.BaseModel):
        id: Annotated[int, ColumnOptions(unique=True, index=True)]
        email: Annotated[str, ColumnOptions(unique=True, index=True)]
        age: Annotated[int, ColumnOptions(index=True)]

    app = synod.Service("heroes", FastAPI())
    app.table("/declared/{id}", Hero, unique=["email"], index=["age"])
    assert caplog.text == ""
    app.table("/heroes/{id}", Hero)
    assert "index=['age']" in caplog.text
