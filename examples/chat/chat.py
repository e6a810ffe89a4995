"""A streaming chat back end with a cancel button: `synod run chat:app --instances 3`.

A chat generates one reply at a time, whichever instances its requests reach. Cancelling keeps the text that was streamed so far.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from uuid import UUID

import anyio
from fastapi import FastAPI
from fastapi.responses import FileResponse, StreamingResponse
from pydantic import BaseModel, Field
from sqlalchemy import select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import synod

engine = create_async_engine(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///chat.db"))
new_session = async_sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    """The base of all tables."""


class Message(Base):
    """A question or a reply."""

    __tablename__ = "messages"

    id: Mapped[int] = mapped_column(primary_key=True)
    chat_id: Mapped[UUID] = mapped_column(index=True)
    role: Mapped[str]
    text: Mapped[str]
    is_complete: Mapped[bool] = mapped_column(default=True)


class Question(BaseModel):
    """What the user typed."""

    text: str = Field(min_length=1, max_length=10_000)


class MessageOut(BaseModel, from_attributes=True):
    """A message of the history."""

    role: str
    text: str
    is_complete: bool


async def generate(question: str) -> AsyncGenerator[str]:
    """Stand in for a language model: repeat the question, ten words a second."""
    for word in f"You said: {question}".split():
        await asyncio.sleep(0.1)
        yield f"{word} "


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Create the table. The lock keeps instances that start together from creating it twice."""
    async with synod.connect() as cell, cell.lock("/locks/chat-schema"), engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await engine.dispose()


api = FastAPI(title="Chat", lifespan=lifespan)


@api.get("/", include_in_schema=False)
async def page() -> FileResponse:
    """Serve the front end."""
    return FileResponse(Path(__file__).with_name("index.html"))


@api.get("/chats/{chat_id}/messages")
async def history(chat_id: UUID) -> list[MessageOut]:
    """Return the messages of a chat."""
    async with new_session() as db:
        messages = await db.scalars(select(Message).where(Message.chat_id == chat_id).order_by(Message.id))
        return [MessageOut.model_validate(message) for message in messages]


@api.post("/chats/{chat_id}/messages")
@synod.writes(busy="refuse", run_s=900)  # 409 while the chat is generating; a restart waits up to 900 s for the reply
async def send(chat_id: UUID, question: Question) -> StreamingResponse:
    """Store a question and stream the reply. A retry with the same Idempotency-Key stores neither of them twice."""
    async with new_session() as db, synod.fenced(db, step="question") as write:
        if not write.was_applied:
            db.add(Message(chat_id=chat_id, role="user", text=question.text))
    words = iter([write.answer]) if write.is_repeat else reply(chat_id, question.text)
    return StreamingResponse(words, media_type="text/plain")


async def reply(chat_id: UUID, question: str) -> AsyncIterator[str]:
    """Stream a reply, and save it when it is complete, is cancelled, or the browser has left."""
    text, is_complete = "", False
    try:
        async with contextlib.aclosing(generate(question)) as words:
            async for word in words:
                text += word
                yield word
        is_complete = True
    finally:
        with anyio.CancelScope(shield=True):  # without the shield, Starlette would cancel the save too
            async with new_session() as db, synod.fenced(db) as write:
                db.add(Message(chat_id=chat_id, role="assistant", text=text, is_complete=is_complete))
                write.answer = text


@api.post("/chats/{chat_id}/cancel", status_code=204)
@synod.writes(busy="replace", read_only=True)
async def cancel(chat_id: UUID) -> None:
    """Stop the reply. synod cancels it on the instance that generates it, and calls this once the text is saved."""


app = synod.Service("chat", api, key="/chats/{chat_id}", fenced=True)
