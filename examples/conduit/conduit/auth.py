"""Passwords and sessions. A token is random and has a record, so the instances need no shared secret."""

import asyncio
import hashlib
import secrets
from typing import Annotated

from fastapi import Depends, Header, HTTPException

from .tables import Session, User, sessions, users

SCRYPT_COST = 2**14


async def hash_password(password: str) -> str:
    """Return a salted hash. It includes its cost, so stored passwords stay valid if you raise SCRYPT_COST."""
    salt = secrets.token_hex(16)
    return f"{SCRYPT_COST}:{salt}:{await _scrypt(password, salt, SCRYPT_COST)}"


async def is_password_of(user: User, password: str) -> bool:
    """Check a password against the stored hash."""
    cost, salt, expected = user.password_hash.split(":")
    return secrets.compare_digest(expected, await _scrypt(password, salt, int(cost)))


async def _scrypt(password: str, salt: str, cost: int) -> str:
    """Hash in a thread, so that other requests continue.

    The caller's transaction holds no lock meanwhile. It has read only one account, so it rarely has to run again.
    """
    digest = await asyncio.to_thread(
        hashlib.scrypt, password.encode(), salt=salt.encode(), n=cost, r=8, p=5, maxmem=2**30
    )
    return digest.hex()


def _hash_token(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


async def start_session(user: User) -> str:
    """Return a new token. It is valid until its record expires, or the password changes."""
    token = secrets.token_urlsafe(32)
    await sessions.add(Session(token_hash=_hash_token(token), user=user.id, password_version=user.password_version))
    return token


async def token_in_header(authorization: Annotated[str, Header()] = "") -> str:
    """Return the token of the request, which is empty without a login."""
    return authorization.removeprefix("Token ")


Token = Annotated[str, Depends(token_in_header)]


async def visitor(token: Token) -> User | None:
    """Return the user of a valid token, or None."""
    session = await sessions.get(_hash_token(token)) if token else None
    if session is None:
        return None
    user = await users.get(session.user)
    return user if user and user.password_version == session.password_version else None


Visitor = Annotated[User | None, Depends(visitor)]


async def logged_in(user: Visitor) -> User:
    """Require a valid token."""
    if user is None:
        raise HTTPException(401, "log in first")
    return user


Me = Annotated[User, Depends(logged_in)]
