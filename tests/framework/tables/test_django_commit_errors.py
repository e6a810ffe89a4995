"""Django's test client raises the error of a commit, as it raises that of a view."""

import asyncio

import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.test import AsyncClient, Client

import synod
from framework.tables.test_frameworks import Site, User, _without_leftovers, urls, with_django  # noqa: F401 -- fixtures


@pytest.mark.parametrize("handler", [ASGIHandler, WSGIHandler])
@pytest.mark.parametrize("is_async", [False, True])
def test_the_error_of_a_commit_is_raised_in_the_test(handler, is_async, urls, synod_cell):  # noqa: F811 -- a fixture
    make = with_django(handler, is_async=is_async)
    make.urls = urls
    site = Site(make)
    site.transact(lambda: [site.users.add(User(name, f"{name}@example.com")) for name in ("ann", "bob")])

    def post(**options):
        return asyncio.run(AsyncClient(**options).post("/run")) if is_async else Client(**options).post("/run")

    site.action = lambda me, _: setattr(me, "credit", "much")
    with pytest.raises(synod.UserError, match="credit"):
        post()
    assert post(raise_request_exception=False).status_code == 500
    site.action = lambda me, _: setattr(me, "email", "bob@example.com")
    assert post().status_code == 409
