"""The application: `synod run shop.main:app`."""

import contextlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from uuid import UUID

from fastapi import FastAPI
from sqlalchemy import select

import synod

from .config import settings
from .database import engine, new_session
from .models import Order
from .routers import customers, orders

ORDER = "/api/v1/orders/{order_id}"


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Follow the settings and take part in the jobs while the instance runs."""
    async with settings, synod.Jobs("shop", expire_unpaid_orders):
        yield
    await engine.dispose()


api = FastAPI(title="Orders", lifespan=lifespan)
api.include_router(customers.router, prefix="/api/v1")
api.include_router(orders.router, prefix="/api/v1")

app = api.state.service = synod.Service("shop", api, key=ORDER, fenced=True, strict=True)


@app.writes(key=ORDER)
async def expire(order_id: str) -> None:
    """Expire one order. This takes the same key as the routes, so it cannot overlap with a payment."""
    async with new_session() as db, synod.fenced(db):
        order = await db.get_one(Order, UUID(order_id))
        if order.status == "open":
            order.status = "expired"


@synod.cron("*/10 * * * *")
async def expire_unpaid_orders() -> None:
    """Expire the orders that were not paid in time. One instance runs this, every ten minutes."""
    deadline = datetime.now(UTC) - timedelta(hours=settings.now.hours_to_pay)
    async with new_session() as db:
        overdue = await db.scalars(select(Order.id).where(Order.status == "open", Order.created_at < deadline))
    for order_id in overdue:
        await expire(str(order_id))
