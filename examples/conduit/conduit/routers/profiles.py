"""Public profiles, and who follows whom."""

from typing import Annotated

from fastapi import APIRouter, Depends, HTTPException

from conduit.auth import Me, Visitor
from conduit.responses import Json, describe_users
from conduit.tables import Follow, User, follows, users

router = APIRouter()

FOLLOWS_MAX = 10_000
"""Of one user. The feed loads them all, and `find` returns no more."""


async def user_in_path(username: str) -> User:
    """Load the user whom the path names."""
    if (user := await users.first(username=username)) is None:
        raise HTTPException(404, "no such user")
    return user


TheUser = Annotated[User, Depends(user_in_path)]


@router.get("/profiles/{username}")
async def show_profile(me: Visitor, user: TheUser) -> Json:
    """Return a profile."""
    return {"profile": (await describe_users([user.id], me))[user.id]}


@router.post("/profiles/{username}/follow")
async def follow(me: Me, user: TheUser) -> Json:
    """Add an author to the feed."""
    await follows.put(Follow(follower=me.id, author=user.id))
    if await follows.count(follower=me.id) > FOLLOWS_MAX:  # the count includes the new record, and an error discards it
        raise HTTPException(422, f"you can follow at most {FOLLOWS_MAX:,} authors")
    return await show_profile(me, user)


@router.delete("/profiles/{username}/follow")
async def unfollow(me: Me, user: TheUser) -> Json:
    """Remove an author from the feed."""
    await follows.delete(me.id, user.id)
    return await show_profile(me, user)
