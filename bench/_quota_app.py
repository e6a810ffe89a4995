"""The service of `bench.quota`: users with a unique email and two indexes. As a program, it migrates them."""

import asyncio
import datetime as dt
import os
import sys
from typing import Any

from fastapi import FastAPI
from pydantic import BaseModel

import synod


class User(BaseModel):
    id: int
    email: str
    team: int
    plan: str
    joined: dt.datetime
    note: str
    credits: int = 0


api = FastAPI()
app = synod.Service("club", api)
users = app.table("/users/{id}", User, unique=["email"], index=[("team", "joined"), "plan"])


@api.post("/users")
async def sign_up(user: User) -> User:
    return await users.add(user)


@api.get("/teams/{team}")
async def newest_members(team: int) -> list[User]:
    return await users.find(team=team, order_by="-joined", limit=5)


@api.get("/count")
async def count() -> int:
    return await users.count()


@api.get("/pid")
async def pid() -> int:
    return os.getpid()


def grant_credits(data: dict[str, Any]) -> None:
    data["credits"] = 10


async def migrate(*, has_function: bool) -> int:
    async with app.connect():
        return await users.migrate(grant_credits if has_function else None)


if __name__ == "__main__":
    print(asyncio.run(migrate(has_function=sys.argv[1:] == ["function"])))
