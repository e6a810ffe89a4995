"""An empty Django project for one test. A test module imports the fixture."""

import contextlib
from types import ModuleType

import django
import pytest
from django.conf import settings
from django.test import override_settings


@contextlib.contextmanager
def urlconf(**overrides):
    """Yield the project's URLconf, to which the test assigns `urlpatterns`."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()
    module = ModuleType("urls")
    with override_settings(ROOT_URLCONF=module, **overrides):
        yield module


@pytest.fixture
def urls():
    with urlconf() as module:
        yield module
