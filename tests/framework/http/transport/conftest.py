"""The transport is tested with each HTTP library that it supports."""

import importlib

import pytest


@pytest.fixture(params=["httpx2", "httpx"])
def http(request):
    return importlib.import_module(request.param)
