"""An empty Django project for one test. A test module imports the fixture."""

import contextlib
from types import ModuleType

import django
import pytest
from django.conf import settings
from django.test import override_settings

from synod.framework.service.adapters import table_services


@contextlib.contextmanager
def urlconf(**overrides):
    """Yield the project's URLconf, to which the test assigns `urlpatterns`."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()
    module, before = ModuleType("urls"), set(table_services)
    with override_settings(ROOT_URLCONF=module, **overrides):
        yield module
    for name in (
        set(table_services) - before
    ):  # until it is collected, such a service takes the requests of test clients
        table_services.pop(name, None)


@pytest.fixture
def urls():
    with urlconf() as module:
        yield module
