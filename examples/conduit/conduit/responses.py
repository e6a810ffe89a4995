"""Records as the API shows them. In place of a join, each function makes a fixed number of reads for a whole list."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any
from uuid import UUID

from .tables import Article, Comment, User, favorites, follows, users

Json = dict[str, Any]


def _timestamp(moment: datetime) -> str:
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def describe_users(ids: Iterable[UUID], me: User | None) -> dict[UUID, Json]:
    """Return the profile of each user, with two reads."""
    found = await users.get_many(ids)
    my_follows = await follows.get_many((me.id, author) for author in found) if me else {}
    followed = {follow.author for follow in my_follows.values()}
    return {
        user.id: user.model_dump(include={"username", "bio", "image"}) | {"following": user.id in followed}
        for user in found.values()
    }


async def describe_articles(found: list[Article], me: User | None) -> list[Json]:
    """Return the articles without their bodies, with four reads."""
    authors = await describe_users((article.author for article in found), me)
    counts = await favorites.count_by("article", article__in=[article.id for article in found])
    my_favorites = await favorites.get_many((article.id, me.id) for article in found) if me else {}
    liked = {favorite.article for favorite in my_favorites.values()}
    return [
        {
            "slug": article.slug,
            "title": article.title,
            "description": article.description,
            "tagList": article.tags,
            "createdAt": _timestamp(article.created),
            "updatedAt": _timestamp(article.updated or article.created),
            "favorited": article.id in liked,
            "favoritesCount": counts[article.id],
            "author": authors[article.author],
        }
        for article in found
    ]


async def describe_comments(found: list[Comment], me: User | None) -> list[Json]:
    """Return the comments with their authors, with two reads."""
    authors = await describe_users((comment.author for comment in found), me)
    return [
        {
            "id": comment.id,
            "body": comment.body,
            "createdAt": _timestamp(comment.created),
            "updatedAt": _timestamp(comment.created),
            "author": authors[comment.author],
        }
        for comment in found
    ]
