"""One article, and its favorites."""

import re
import secrets
from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Body, Depends, HTTPException
from pydantic import BaseModel, Field

from conduit.auth import Me, Visitor
from conduit.responses import Json, describe_articles
from conduit.tables import Article, Comment, Favorite, User, app, articles, comments, favorites, now

router = APIRouter()

FAVORITES_MAX = 10_000
"""Of one user. The filter `favorited` loads them all, and `find` returns no more."""

DELETE_BATCH = 200

Tag = Annotated[str, Field(min_length=1, max_length=40)]
Line = Annotated[str, Field(min_length=1, max_length=300)]
Text = Annotated[str, Field(min_length=1, max_length=40_000)]  # a record has 256 KiB, and a character up to 6 bytes


class NewArticle(BaseModel):
    """The form of a new article."""

    title: Line
    description: Line
    body: Text
    tags: set[Tag] = Field(set(), alias="tagList", max_length=10)


class ArticleChanges(BaseModel):
    """The form of an edit."""

    title: Line | None = None
    description: Line | None = None
    body: Text | None = None
    tags: set[Tag] | None = Field(None, alias="tagList", max_length=10)


async def article_in_path(slug: str) -> Article:
    """Load the article that the path names. If it is deleted before a write commits, the write runs again."""
    if (article := await articles.first(slug=slug)) is None:
        raise HTTPException(404, "no such article")
    return article


TheArticle = Annotated[Article, Depends(article_in_path)]


def check_author(me: User, record: Article | Comment) -> None:
    """Refuse everybody but the author."""
    if record.author != me.id:
        raise HTTPException(403, "only the author may do that")


def _new_slug(title: str) -> str:
    return "-".join([*re.findall(r"\w+", title[:60].lower()), secrets.token_hex(4)])


@router.get("/articles/{slug}")
async def show_article(me: Visitor, article: TheArticle) -> Json:
    """Return an article with its body."""
    [preview] = await describe_articles([article], me)
    return {"article": preview | {"body": article.body}}


@router.post("/articles", status_code=201)
async def publish(me: Me, form: Annotated[NewArticle, Body(embed=True, alias="article")]) -> Json:
    """Add an article."""
    texts = form.model_dump(exclude={"tags"})
    article = await articles.add(Article(slug=_new_slug(form.title), author=me.id, tags=sorted(form.tags), **texts))
    return await show_article(me, article)


@router.put("/articles/{slug}")
async def edit(me: Me, article: TheArticle, form: Annotated[ArticleChanges, Body(embed=True, alias="article")]) -> Json:
    """Change the given fields. A new title gives a new slug."""
    check_author(me, article)
    if form.title and form.title != article.title:
        article.title, article.slug = form.title, _new_slug(form.title)
    if form.tags is not None:
        article.tags = sorted(form.tags)
    article.description = form.description or article.description
    article.body = form.body or article.body
    article.updated = now()
    return await show_article(me, article)


@router.delete("/articles/{slug}", status_code=204)
async def delete_article(me: Me, article: TheArticle) -> None:
    """Delete an article now, and its comments and favorites in a task, because they may not fit into one commit."""
    check_author(me, article)
    await articles.delete(article)
    delete_reactions.send(article.id)  # saved together with the deletion


@app.task
async def delete_reactions(article: UUID) -> None:
    """Delete the comments and favorites of a deleted article."""
    while await delete_some_reactions(article):
        pass


@app.transaction
async def delete_some_reactions(article: UUID) -> int:
    """Delete one batch, and return its size."""
    deleted = 0
    for table in (comments, favorites):
        for record in await table.find(article=article, limit=DELETE_BATCH):
            deleted += await table.delete(record)
    return deleted


@router.post("/articles/{slug}/favorite")
async def favorite(me: Me, article: TheArticle) -> Json:
    """Add an article to the favorites."""
    await favorites.put(Favorite(article=article.id, user=me.id))
    if await favorites.count(user=me.id) > FAVORITES_MAX:
        raise HTTPException(422, f"you can have at most {FAVORITES_MAX:,} favorites")
    return await show_article(me, article)  # its count includes the favorite that is not saved yet


@router.delete("/articles/{slug}/favorite")
async def unfavorite(me: Me, article: TheArticle) -> Json:
    """Remove an article from the favorites."""
    await favorites.delete(article.id, me.id)
    return await show_article(me, article)
