"""The HTTP front end: `uvicorn api:app`. It only calls the workers, so it needs their types, but not Pillow."""

import contextlib
import os
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import FastAPI, HTTPException, Path, Request, Response
from fastapi.responses import JSONResponse, PlainTextResponse
from messages import Placeholder, Stored, Upload

import synod

TIMEOUT_S = float(os.environ.get("TIMEOUT_S", "30"))  # outlasts the lock of a worker that has crashed
UPLOAD_BYTES_MAX = 20_000_000

Name = Annotated[str, Path(pattern=r"^[\w.-]{1,100}$")]

system = synod.AsyncDistributedSystem(["a", "b", "c"], namespace="thumbnails", handler="remote", policy="weighted")


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Stay connected to the cell while the server runs."""
    async with system:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/thumbnails/{name}")
async def upload(name: Name, request: Request) -> dict[str, object]:
    """Let a worker make and store the thumbnail of the picture in the body."""
    picture = bytearray()
    async for chunk in request.stream():
        picture += chunk
        if len(picture) > UPLOAD_BYTES_MAX:
            raise HTTPException(413, f"a picture may have at most {UPLOAD_BYTES_MAX:,} bytes")
    work = synod.Request("write", name, Upload(bytes(picture)), path="shrink")
    # A second run stores the same thumbnail, so another worker may repeat the request after a crash.
    outcome = await system.process_request(work, timeout=TIMEOUT_S, idempotent=True, returns=Stored)
    return {"worker": outcome.node, "bytes": outcome.value.size_bytes}


@app.get("/thumbnails/{name}")
async def download(name: Name) -> Response:
    """Return a thumbnail. It is replicated data, so this needs no worker."""
    small = await system.read(name, timeout=TIMEOUT_S)
    if small is None:
        raise HTTPException(404, "there is no such thumbnail")
    return Response(small, media_type="image/jpeg")


@app.get("/thumbnails/{name}/placeholder")
async def placeholder(name: Name) -> Placeholder:
    """Let a worker find the size and the average color of a thumbnail."""
    work = synod.Request("read", name, path="placeholder")
    outcome = await system.process_request(work, timeout=TIMEOUT_S, returns=Placeholder | None)
    if outcome.value is None:
        raise HTTPException(404, "there is no such thumbnail")
    return outcome.value


@app.get("/workers", response_class=PlainTextResponse)
async def workers() -> str:
    """Show the workers, and how many requests this process has sent to each."""
    return f"{await system.nodes}\n"


@app.exception_handler(synod.SynodError)
async def respond_to_error(_: Request, error: synod.SynodError) -> Response:
    """Tell the client whose fault the error is, and whether the thumbnail may have been stored."""
    match error:
        case synod.HandlerFailed() if "BadPicture" in error.type_names:
            status, detail = 422, error.message
        case synod.HandlerFailed() | synod.UserError():
            raise error  # a bug: the server logs the traceback, and responds with 500
        case synod.LockNotAcquired():
            status, detail = 503, "another upload with this name is in progress"
        case synod.NotApplied():
            status, detail = 503, "the service is unavailable or busy, and nothing was stored"
        case synod.OperationTimeout():
            status, detail = 504, "the request took too long, and an upload may still be stored"
        case _:
            status, detail = 502, "a worker or a connection was lost, and an upload may have been stored"
    return JSONResponse({"detail": detail}, status)
