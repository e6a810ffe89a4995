"""The connection to PostgreSQL, and the session of a request."""

import os
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

DATABASE_URL = os.environ.get("DATABASE_URL", "postgresql+psycopg:///shop")

engine = create_async_engine(DATABASE_URL, pool_pre_ping=True)
new_session = async_sessionmaker(engine, expire_on_commit=False)


async def request_session() -> AsyncIterator[AsyncSession]:
    """Yield the one session that a request's dependencies and its handler share."""
    async with new_session() as session:
        yield session


Database = Annotated[AsyncSession, Depends(request_session)]
