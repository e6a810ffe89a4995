"""The service and its tables. They are in the cell, or in PostgreSQL if CONDUIT_DATABASE has its URL."""

import os
from datetime import UTC, datetime
from uuid import UUID, uuid4

from fastapi import FastAPI
from pydantic import BaseModel, Field

import synod

SESSION_S = 14 * 86_400


def now() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)


class User(BaseModel):
    """An account. Other records refer to its ID, so its name can change."""

    id: UUID = Field(default_factory=uuid4)
    username: str
    email: str
    password_hash: str
    password_version: int = 0
    bio: str | None = None
    image: str | None = None


class Session(BaseModel):
    """A login. The record has only a hash of its token."""

    token_hash: str
    user: UUID
    password_version: int


class Follow(BaseModel):
    """A user who follows an author."""

    follower: UUID
    author: UUID


class Article(BaseModel):
    """An article. Other records refer to its ID, so its slug can change."""

    id: UUID = Field(default_factory=uuid4)
    slug: str
    author: UUID
    title: str
    description: str
    body: str
    tags: list[str]
    created: datetime = Field(default_factory=now)
    updated: datetime | None = None
    last_comment: int = 0


class Favorite(BaseModel):
    """A user who likes an article."""

    article: UUID
    user: UUID


class Comment(BaseModel):
    """A comment. Each article numbers its own comments."""

    article: UUID
    id: int
    author: UUID
    body: str
    created: datetime = Field(default_factory=now)


api = FastAPI(title="Conduit")
app = synod.Service("conduit", api, state=os.environ.get("CONDUIT_DATABASE") or True)

# The first field of an ID needs no index of its own.
users = app.table("/users/{id}", User, unique=["username", "email"])
sessions = app.table("/sessions/{token_hash}", Session, ttl_s=SESSION_S)
follows = app.table("/follows/{follower}/{author}", Follow)
articles = app.table("/articles/{id}", Article, unique=["slug"], index=["created", ("author", "created"), "tags"])
favorites = app.table("/favorites/{article}/{user}", Favorite, index=["user"])
comments = app.table("/comments/{article}/{id}", Comment)
