"""Registration, login and account settings."""

from typing import Annotated

from fastapi import APIRouter, Body, HTTPException
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field

from conduit.auth import Me, Token, hash_password, is_password_of, start_session
from conduit.responses import Json
from conduit.tables import User, users

router = APIRouter()

Name = Annotated[str, Field(pattern=r"^\w[\w.-]*$", max_length=60)]
Email = Annotated[str, Field(pattern=r"^[^@\s]+@[^@\s]+$", max_length=254), AfterValidator(str.lower)]
Password = Annotated[str, Field(min_length=8, max_length=300)]


class Login(BaseModel):
    """The form of a login."""

    email: Email
    password: str = Field(max_length=300)


class Registration(BaseModel):
    """The form of a new account."""

    username: Name
    email: Email
    password: Password


class UserChanges(BaseModel):
    """The form of the settings. An empty password field keeps the password."""

    username: Name | None = None
    email: Email | None = None
    password: Annotated[Password | None, BeforeValidator(lambda value: value or None)] = None
    bio: str | None = Field(None, max_length=2000)
    image: str | None = Field(None, max_length=2000)


def _account(user: User, token: str) -> Json:
    return {"user": user.model_dump(include={"username", "email", "bio", "image"}) | {"token": token}}


@router.post("/users", status_code=201)
async def register(form: Annotated[Registration, Body(embed=True, alias="user")]) -> Json:
    """Create an account, and log in. The table refuses a name or an address that is in use."""
    password_hash = await hash_password(form.password)
    user = await users.add(User(username=form.username, email=form.email, password_hash=password_hash))
    return _account(user, await start_session(user))


@router.post("/users/login")
async def log_in(form: Annotated[Login, Body(embed=True, alias="user")]) -> Json:
    """Exchange a password for a token."""
    user = await users.first(email=form.email)
    if user is None or not await is_password_of(user, form.password):
        raise HTTPException(401, "wrong email or password")
    return _account(user, await start_session(user))


@router.get("/user")
async def show_account(me: Me, token: Token) -> Json:
    """Return the account of the token."""
    return _account(me, token)


@router.put("/user")
async def change_account(me: Me, token: Token, form: Annotated[UserChanges, Body(embed=True, alias="user")]) -> Json:
    """Change the given fields. A new password ends all sessions, and the response has a new token."""
    if form.password:
        me.password_hash = await hash_password(form.password)
        me.password_version += 1
        token = await start_session(me)
    me.username = form.username or me.username
    me.email = form.email or me.email
    for field in form.model_fields_set & {"bio", "image"}:  # null clears these
        setattr(me, field, getattr(form, field))
    await users.put(me)  # raises Taken before the commit, while our error handler can still respond
    return _account(me, token)
