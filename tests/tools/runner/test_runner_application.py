"""What `MODULE:APP` may name: applications and their factories are loaded, and everything else is rejected."""

import sys
import uuid

import pytest

import synod
from synod.tools.runner._application import load

MODULE = """
import functools
import synod
from starlette.applications import Starlette
from starlette.routing import Mount

api = Starlette()

def create():
    return api

def configurable(settings=None, debug=False, testing=False):
    return api

def decorated(*args, **options):
    return api

class Subclass(Starlette):
    pass

def forwarding(*args):
    return api(*args)

async def bare(scope, receive, send):
    pass

partial = functools.partial(configurable, debug=True)

def mounting():
    return Starlette(routes=[Mount("/shop", synod.Service("mounted-twice", Starlette(), key="/{id}"))])

def wsgi(environ, start_response):
    pass

def create_wsgi():
    return wsgi

def forgetful():
    Starlette()

def demanding(settings):
    return api

async def asynchronous():
    return api

def broken():
    raise TypeError("a bug in the factory")

settings = {}
"""


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    (tmp_path / "loadable.py").write_text(MODULE)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    yield
    sys.modules.pop("loadable", None)


@pytest.mark.parametrize(
    ("attribute", "factory"),
    [("create", False), ("create()", False), ("configurable", False), ("partial", False), ("decorated", True)],
)
def test_a_factory_is_called(attribute, factory):
    """Served as if it were the application, it would be ready and fail every request."""
    _, service = load(f"loadable:{attribute}", f"shop-{uuid.uuid4().hex}", ("/{id}",), factory=factory)
    assert service.is_around(sys.modules["loadable"].api)


@pytest.mark.parametrize("attribute", ["wsgi", "create_wsgi"])
def test_a_wsgi_application_is_served_only_through_a_service(attribute):
    """The server speaks ASGI, so it must never get the WSGI application itself."""
    app, service = load(f"loadable:{attribute}", attribute, ("/{id}",))
    assert app is service
    assert service.is_around(sys.modules["loadable"].wsgi)
    other = synod.Service(f"beside-{attribute}")
    with pytest.raises(synod.UserError, match="WSGI application outside"):
        load(f"loadable:{attribute}", other.name)


def test_a_class_is_a_factory():
    """Its instance is served."""
    _, service = load("loadable:Subclass", "from-class", ("/{id}",))
    assert not service.is_around(sys.modules["loadable"].Subclass)


@pytest.mark.parametrize("attribute", ["api", "bare", "forwarding"])
def test_an_application_is_not_called(attribute):
    """That includes a `def` function that returns an awaitable."""
    _, service = load(f"loadable:{attribute}", f"plain-{attribute}", ("/{id}",))
    assert service.is_around(getattr(sys.modules["loadable"], attribute))


def test_the_service_of_the_served_application_is_chosen():
    """A module may call its factory as well, which leaves a second service with the same name."""
    loaded = [load("loadable:mounting", "mounted-twice") for _ in range(2)]
    assert [app.routes[0].app for app, _ in loaded] == [service for _, service in loaded]


@pytest.mark.parametrize(
    ("attribute", "advice"),
    [
        ("forgetful", "must return the application"),
        ("demanding", "a factory takes no arguments"),
        ("asynchronous", "lifespan"),
        ("settings", "Its type is dict"),
        ("synod", "Its type is module"),
        ("api()", "cannot be used as an application factory"),
    ],
)
def test_other_objects_are_rejected(attribute, advice):
    """The error names the cure."""
    with pytest.raises(synod.UserError, match=advice):
        load(f"loadable:{attribute}", "rejected", ("/{id}",))


def test_the_error_of_a_factory_is_not_hidden():
    """A TypeError inside the factory does not mean that it is an application."""
    with pytest.raises(TypeError, match="a bug in the factory"):
        load("loadable:broken", "broken", ("/{id}",))


def test_a_factory_of_a_service_is_loaded(tmp_path):
    """It returns a service, so the command needs no --name."""
    (tmp_path / "loadable.py").write_text(
        "import synod\n"
        "from starlette.applications import Starlette\n"
        "def create_app():\n"
        "    return synod.Service('shop', Starlette(), key='/items/{sku}')\n"
    )
    app, service = load("loadable:create_app")
    assert (app, service.name) == (service, "shop")
