"""Signing up."""

import secrets

from fastapi import APIRouter

import synod
from shop.database import Database
from shop.dependencies import hash_token
from shop.models import Customer
from shop.schemas import Login, SignUp

router = APIRouter(prefix="/customers")


@router.post("", status_code=201)
@synod.unkeyed()  # one INSERT that conflicts with nothing, and a token must not be stored as the response to a retry
async def sign_up(body: SignUp, db: Database) -> Login:
    """Create a customer."""
    token = secrets.token_urlsafe()
    db.add(Customer(name=body.name, token_hash=hash_token(token)))
    await db.commit()
    return Login(token=token)
