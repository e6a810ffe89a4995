"""A cell inside this process: the public import path of `synod.server.embedded`."""

from synod.server.embedded import LocalCell, local

__all__ = ["LocalCell", "local"]
