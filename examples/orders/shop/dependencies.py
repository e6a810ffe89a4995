"""The login, and the rate limit for each customer."""

import hashlib
from typing import Annotated

from fastapi import Depends, HTTPException, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from sqlalchemy import select

from .config import settings
from .database import Database
from .models import Customer


def hash_token(token: str) -> str:
    """Return what the database stores instead of a token."""
    return hashlib.sha256(token.encode()).hexdigest()


async def current_customer(
    bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())], db: Database
) -> Customer:
    """Return the customer who sent the request."""
    customer = await db.scalar(select(Customer).where(Customer.token_hash == hash_token(bearer.credentials)))
    if customer is None:
        raise HTTPException(401, "unknown token")
    return customer


CurrentCustomer = Annotated[Customer, Depends(current_customer)]


async def limit_new_orders(request: Request, customer: CurrentCustomer) -> None:
    """Respond with 429 when a customer has created too many orders, counted over all instances."""
    allowed = settings.now.orders_per_minute
    limit = request.app.state.service.cell.limit(f"/limits/orders/{customer.id}", rate=allowed / 60, burst=allowed)
    if not await limit.take(timeout=0):
        raise HTTPException(429, "too many new orders", headers={"Retry-After": "60"})
