"""Connections to a real server with TLS, and the certificates that it presents."""

import asyncio
import contextlib
import ssl

from _waiting import PATIENCE_S
from synod.certs import Files


async def call(port: int, context: ssl.SSLContext | None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", port, ssl=context)


async def close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


async def answer_to(port: int, context: ssl.SSLContext | None, data: bytes) -> bytes:
    """Send some bytes, and return the server's whole answer; empty if it refuses the connection."""
    async with asyncio.timeout(PATIENCE_S):
        with contextlib.suppress(OSError):  # includes TLS errors
            reader, writer = await call(port, context)
            try:
                writer.write(data)
                return await reader.read()
            finally:
                await close(writer)
    return b""


def serial(files: Files) -> str:
    """The serial number of a certificate."""
    return str(ssl._ssl._test_decode_cert(str(files.cert))["serialNumber"])


async def shown(port: int, context: ssl.SSLContext) -> str:
    """The serial number of the certificate that a replica shows its clients."""
    _, writer = await call(port, context)
    await close(writer)
    return str(writer.get_extra_info("peercert")["serialNumber"])
