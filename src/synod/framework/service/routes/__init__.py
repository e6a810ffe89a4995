"""The routes of services."""

from __future__ import annotations

from ._asgi_routes import routes_of
from ._decorators import Creates, Keyed, Mark, Unkeyed, creates, options_of, unkeyed, writes
from ._key_plan import Declarations, declared, is_write
from ._key_table import KeyTable
from ._openapi import describe, describe_all
from ._route import WEBSOCKET, Route, RouteRule

__all__ = [
    "WEBSOCKET",
    "Creates",
    "Declarations",
    "KeyTable",
    "Keyed",
    "Mark",
    "Route",
    "RouteRule",
    "Unkeyed",
    "creates",
    "declared",
    "describe",
    "describe_all",
    "is_write",
    "options_of",
    "routes_of",
    "unkeyed",
    "writes",
]
