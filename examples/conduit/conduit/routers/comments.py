"""The comments of an article."""

from typing import Annotated

from fastapi import APIRouter, Body, HTTPException
from pydantic import BaseModel, Field

from conduit.auth import Me, Visitor
from conduit.responses import Json, describe_comments
from conduit.routers.articles import TheArticle, check_author
from conduit.tables import Comment, comments

router = APIRouter()

COMMENTS_MAX = 1000
"""Of one article. The specification has no pages of comments, so one response holds them all."""


class NewComment(BaseModel):
    """The form of a comment."""

    body: str = Field(min_length=1, max_length=10_000)


@router.get("/articles/{slug}/comments")
async def list_comments(me: Visitor, article: TheArticle) -> Json:
    """Return all comments, newest first."""
    return {"comments": await describe_comments(await comments.find(article=article.id, order_by="-id"), me)}


@router.post("/articles/{slug}/comments")
async def reply(me: Me, article: TheArticle, form: Annotated[NewComment, Body(embed=True, alias="comment")]) -> Json:
    """Add a comment with the article's next number."""
    if await comments.count(article=article.id) >= COMMENTS_MAX:
        raise HTTPException(422, f"an article can have at most {COMMENTS_MAX:,} comments")
    article.last_comment += 1
    comment = await comments.add(Comment(article=article.id, id=article.last_comment, author=me.id, body=form.body))
    [description] = await describe_comments([comment], me)
    return {"comment": description}


@router.delete("/articles/{slug}/comments/{number}", status_code=204)
async def delete_comment(me: Me, article: TheArticle, number: int) -> None:
    """Delete a comment."""
    if (comment := await comments.get(article.id, number)) is None:
        raise HTTPException(404, "no such comment")
    check_author(me, comment)
    await comments.delete(comment)
