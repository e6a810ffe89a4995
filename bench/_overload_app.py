"""The applications of the overload benchmark. The peers serve the plain ones, and `synod run` serves them as a `Service`."""

import os
import time
from typing import Final

from fastapi import FastAPI
from flask import Flask

import synod

WAIT_S: Final = 1.0
"""Saturated threads respond in waves, so the time that counts must be a multiple of this."""
COMPUTE_S: Final = 0.03
"""CPU time of the handler's thread. The time for a fixed amount of work can vary by half on a shared host."""
NAME: Final = "BENCH_NAME"
THREADS: Final = "BENCH_THREADS"
_KEY: Final = "/items/{sku}"
"""A service needs a key or a table. The measured requests use neither."""


def _wait() -> str:
    time.sleep(WAIT_S)
    return "done"


def _compute() -> str:
    total, end = 0, time.thread_time() + COMPUTE_S
    while time.thread_time() < end:
        total += sum(step * step % 7 for step in range(1000))
    return str(total)


async def _compute_in_loop() -> str:
    return _compute()


def _item(sku: str) -> str:
    return sku


def fastapi() -> FastAPI:
    api = FastAPI()
    api.get("/wait", response_model=None)(_wait)  # validation would queue for a thread a second time
    api.get("/compute")(_compute_in_loop)
    api.put(_KEY)(_item)
    return api


def flask() -> Flask:
    web = Flask(__name__)
    web.get("/wait")(_wait)
    web.get("/compute")(_compute)
    web.put("/items/<sku>")(_item)
    return web


def fastapi_service() -> synod.Service:
    return synod.Service(os.environ[NAME], fastapi(), key=_KEY)


def flask_service() -> synod.Service:
    return synod.Service(os.environ[NAME], flask(), key=_KEY, wsgi_threads=int(os.environ[THREADS]))
