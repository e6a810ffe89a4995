"""Shared by the tests of routes: the keys that a service finds, without a server."""

import pytest
from django.core.handlers.asgi import ASGIHandler

import synod
from framework.django_urls import urlconf


def keys_of(app, *requests, **options):
    """Return the keys of some requests; a bare path is a POST."""
    table = synod.Service("shop", app, **options)._keys.decide()
    found = [table.find(*(request.split(" ", 1) if request[0] != "/" else ("POST", request))) for request in requests]
    return [(one and one[1]) or None for one in found]


@pytest.fixture
def project():
    """Return Django's application and its URLconf."""
    with urlconf() as urls:
        yield ASGIHandler(), urls
