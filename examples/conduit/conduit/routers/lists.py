"""Lists of articles and of tags."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Query

from conduit.auth import Me, Visitor
from conduit.responses import Json, describe_articles
from conduit.tables import User, articles, favorites, follows, users

router = APIRouter()

Limit = Annotated[int, Query(ge=1, le=100)]
Offset = Annotated[int, Query(ge=0)]


async def _latest(me: User | None, *, limit: int, offset: int, **filters: object) -> Json:
    found = await articles.find(order_by="-created", limit=limit, offset=offset, **filters)
    return {"articles": await describe_articles(found, me), "articlesCount": await articles.count(**filters)}


async def _ids_named(username: str) -> list[UUID]:
    """Return one ID, or none for an unknown name, whose filter then matches nothing."""
    return [user.id for user in await users.find(username=username)]


@router.get("/articles")
async def list_articles(
    me: Visitor, tag: str = "", author: str = "", favorited: str = "", limit: Limit = 20, offset: Offset = 0
) -> Json:
    """Return a page of the articles that pass all filters, newest first."""
    filters: dict[str, object] = {}
    if tag:
        filters["tags__contains"] = tag
    if author:
        filters["author__in"] = await _ids_named(author)
    if favorited:
        liked = await favorites.find(user__in=await _ids_named(favorited))
        filters["id__in"] = [favorite.article for favorite in liked]
    return await _latest(me, limit=limit, offset=offset, **filters)


@router.get("/articles/feed")
async def feed(me: Me, limit: Limit = 20, offset: Offset = 0) -> Json:
    """Return a page of the articles of followed authors, newest first."""
    authors = [follow.author for follow in await follows.find(follower=me.id)]
    return await _latest(me, limit=limit, offset=offset, author__in=authors)


@router.get("/tags")
async def popular_tags() -> Json:
    """Return the 20 most used tags. This counts the tags of all articles."""
    counts = await articles.count_by("tags")
    return {"tags": [tag for tag, _ in counts.most_common(20)]}
