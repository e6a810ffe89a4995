"""A save stores the form that the next load gives, so queries and unique values agree with what a handler sees."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import base64
import uuid
from dataclasses import dataclass, field
from typing import Annotated

import fastapi
import httpx
import pytest
from pydantic import AfterValidator, Base64Bytes, BaseModel, Field, field_validator

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options

Lowercase = Annotated[str, AfterValidator(str.lower)]


class Link(BaseModel):
    host: Lowercase


class Before(BaseModel):
    id: int
    email: str
    visits: int = 0


class Member(Before):
    email: Lowercase
    phone: str | None = None
    tags: list[str] = Field([])
    links: list[Link] = Field([])

    @field_validator("tags")
    @classmethod
    def distinct(cls, tags):
        return sorted({tag.lower() for tag in tags})

    @field_validator("phone")
    @classmethod
    def no_blank(cls, phone):
        return phone or None


@dataclass
class PlainMember:
    id: int
    email: str
    visits: int = 0
    phone: str | None = None
    tags: list[str] = field(default_factory=list)
    links: list[Link] = field(default_factory=list)

    def __post_init__(self):
        self.email, self.phone = self.email.lower(), self.phone or None
        self.tags = sorted({tag.lower() for tag in self.tags})


class Reader(Member):
    token: uuid.UUID = Field(default_factory=uuid.uuid4)


def release(model, name="club"):
    """Return the blocking table of a release, and a function that runs another as a transaction."""
    app = synod.Service(name)
    table = app.table("/members/{id}", model, unique=["email"]).blocking

    @app.transaction
    def transact(function, *arguments):
        return function(*arguments)

    return table, transact


def stored(table):
    found = {}
    table.migrate(lambda data: found.update({data["id"]: dict(data)}))
    return [found[number] for number in sorted(found)]


@pytest.mark.parametrize("model", [Member, PlainMember])
def test_a_save_stores_what_validators_make_of_any_field(synod_cell, model):
    members, transact = release(model)

    def edit():
        ann = members.get(1)
        ann.email, ann.phone, ann.tags = "Ann@B", "", ["Rust", "python", "Python"]
        ann.links[0].host = "EXAMPLE.org"
        assert members.find(email="ann@b", phone=None, tags__contains="rust") == [ann]

    transact(members.add, model(id=1, email="ann@a", phone="5", links=[Link(host="a")]))
    members.migrate(lambda data: data["links"][0].update(since=2020))
    transact(edit)
    links = [{"host": "example.org", "since": 2020}]
    assert stored(members) == [
        {"id": 1, "email": "ann@b", "visits": 0, "phone": None, "tags": ["python", "rust"], "links": links}
    ]


def test_put_refuses_a_value_that_a_validator_turns_into_a_duplicate(synod_cell):
    members, transact = release(Member)

    def edit():
        bob = members.get(2)
        bob.email = "ANN"
        with pytest.raises(synod.Taken):
            members.put(bob)
        bob.email = "robert"

    transact(lambda: [members.add(Member(id=1, email="ann")), members.add(Member(id=2, email="bob"))])
    transact(edit)
    assert [member.email for member in members.find()] == ["ann", "robert"]


def visit(members, number):
    members.get(number).visits += 1


def test_an_old_value_is_converted_only_if_the_program_writes_it(synod_cell, caplog):
    before, transact = release(Before)
    for number, email in enumerate(["Ann", "bob", "Bob", "Cat", "Dan", "Eve"]):
        transact(before.add, Before(id=number, email=email))
    members, transact = release(Member)
    synod_cell.restart_transactions()
    transact(visit, members, 2)
    transact(lambda: members.put(members.get(2)))
    transact(lambda: members.put(members.get(3).model_copy(update={"visits": 1})))
    transact(members.put, members.get(4))
    assert "have the same email" not in caplog.text
    transact(lambda: setattr(members.get(0), "email", "ANN"))
    transact(members.put, Member(id=5, email="eve"))
    assert [data["email"] for data in stored(members)] == ["ann", "bob", "Bob", "Cat", "Dan", "eve"]
    with pytest.raises(synod.Taken):
        transact(members.add, Member(id=6, email="ANN"))
    transact(members.put, Member(id=2, email="bob"))
    assert "/members/1 and /members/2 have the same email" in caplog.text


@dataclass
class Derived:
    id: int
    name: str
    email: str = ""

    def __post_init__(self):
        self.email = f"{self.name}@example.org"


def test_a_derived_unique_value_follows_the_field_that_it_comes_from(synod_cell):
    members, transact = release(Derived)

    def edit():
        ann, _ = members.add(Derived(1, "ann")), members.add(Derived(2, "bob"))
        ann.name = "cat"
        with pytest.raises(synod.Taken):
            members.add(Derived(3, "cat"))
        members.add(Derived(3, "ann"))

    transact(edit)
    assert [member.name for member in members.find()] == ["cat", "bob", "ann"]


class Signed(Member):
    digest: bytes = b"\xff"
    visits: int = Field(0, ge=0)


def test_a_query_changes_no_object_and_finds_a_record_that_is_invalid_for_a_while(synod_cell):
    members, transact = release(Signed)

    def edit():
        ann = members.get(1)
        ann.visits = -1
        assert members.count(digest=b"\xff", email="ann", visits=-1) == 1
        ann.digest = b"\xfe"
        assert members.count(digest=b"\xfe") == 1
        ann.visits, ann.email = 0, "Anne"
        assert (members.count(email="anne"), ann.email) == (1, "Anne")

    transact(members.add, Signed(id=1, email="ann"))
    transact(edit)


def test_migrate_without_a_function_stores_what_the_model_shows(synod_cell):
    before, transact = release(Before)
    for number, email in enumerate(["Ann", "bob", "Bob"]):
        transact(before.add, Before(id=number, email=email))
    readers, transact = release(Reader)
    with pytest.raises(synod.Taken):
        readers.migrate()
    transact(readers.delete, 2)
    readers.migrate()
    assert readers.migrate() == 0
    ann = readers.get(0)
    assert readers.find(token=ann.token) == [ann]
    assert [member.id for member in before.find(email="ann")] == [0]


async def test_the_record_of_a_request_s_own_key_is_stored_as_it_is_shown(synod_cell):
    api = fastapi.FastAPI()
    app = synod.Service("club", api, key="/members/{id}", state=True)
    members = app.table("/members/{id}", Member)

    @api.post("/members/{id}")
    async def join(id: int):  # noqa: A002 -- the name in the path
        (await members.add(Member(id=id, email="ann"))).tags = ["Python"]

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://club") as client:
        assert (await client.post("/members/1")).status_code == 200
        assert (await app.state_of("/members/1"))["tags"] == ["python"]


class Encoded(Before):
    data: Base64Bytes


def test_a_value_whose_stored_text_equals_the_former_value_is_saved(synod_cell):
    members, transact = release(Encoded)
    transact(members.add, Encoded(id=1, email="ann", data=base64.b64encode(b"YWJj")))
    transact(lambda: setattr(members.get(1), "data", b"abc"))
    assert members.get(1).data == b"abc"


class Tag(BaseModel):
    id: str
    email: str


class LowercaseTag(Tag):
    id: Lowercase


def test_deleting_a_record_that_shows_another_id_deletes_that_record(synod_cell):
    before, transact = release(Tag)
    transact(lambda: [before.add(Tag(id=name, email=name)) for name in ("Old", "old")])
    tags, transact = release(LowercaseTag)
    assert transact(lambda: tags.delete(tags.first(email="Old")))
    assert before.find() == [Tag(id="old", email="old")]
