"""Conduit, the blog API of the RealWorld project: `synod run conduit:app --instances 3`.

Each write request is one transaction, so the handlers take no locks, and save a record by changing it.
"""

from fastapi.middleware.cors import CORSMiddleware

from . import errors
from .routers import accounts, articles, comments, lists, profiles
from .tables import api, app

__all__ = ["app"]

for module in (accounts, profiles, lists, articles, comments):  # /articles/feed must precede /articles/{slug}
    api.include_router(module.router, prefix="/api")

errors.add_handlers(api)

# Any origin is safe, because a browser never adds the token to a request by itself.
api.add_middleware(CORSMiddleware, allow_origins=["*"], allow_methods=["*"], allow_headers=["*"])
