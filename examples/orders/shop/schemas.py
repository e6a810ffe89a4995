"""The bodies of requests and responses."""

from datetime import datetime
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel, Field


class SignUp(BaseModel):
    """A new customer."""

    name: str = Field(min_length=1, max_length=100)


class Login(BaseModel):
    """The bearer token of a new customer."""

    token: str


class Line(BaseModel, from_attributes=True):
    """An article and how many of it."""

    sku: str
    quantity: int = Field(gt=0, le=1_000)


class OrderOut(BaseModel, from_attributes=True):
    """An order with its lines."""

    id: UUID
    status: str
    total: Decimal
    created_at: datetime
    items: list[Line]


class Receipt(BaseModel, from_attributes=True):
    """What was charged."""

    id: int
    amount: Decimal
