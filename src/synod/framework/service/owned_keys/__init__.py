"""The owned keys of services."""

from __future__ import annotations

from ._django_tests import django_test_keys
from ._finalizer import with_true_end
from ._functions import CallFailed, KeyedFunction
from ._instance_options import internal_ports_of
from ._service import Service
from ._service_keys import RouteKey
from ._supervisor import PIPE, supervisor

__all__ = [
    "PIPE",
    "CallFailed",
    "KeyedFunction",
    "RouteKey",
    "Service",
    "django_test_keys",
    "internal_ports_of",
    "supervisor",
    "with_true_end",
]
