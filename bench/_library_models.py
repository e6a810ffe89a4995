"""The records of the library and the forum, for `_library_app`, `_orm_app` and `_round_trips_app`."""

import datetime as dt
from uuid import UUID, uuid4

from pydantic import BaseModel, Field


class Member(BaseModel):
    name: str
    email: str
    borrowed: int = 0


class Loan(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    book: str
    member: str
    due: dt.date = dt.date(2030, 1, 1)


class Post(BaseModel):
    id: int
    topic: str
    created: int
    title: str = "A post with a title of the usual length"


class Records(BaseModel):
    members: list[Member] = []
    loans: list[Loan] = []
    posts: list[Post] = []
