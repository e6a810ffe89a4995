"""Errors in the format of the specification: `{"errors": {"email": ["is in use"]}}`."""

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException

import synod


def add_handlers(api: FastAPI) -> None:
    """Replace the error responses of FastAPI, and synod's 409 for a duplicate."""

    @api.exception_handler(RequestValidationError)
    async def invalid(_: Request, error: RequestValidationError) -> JSONResponse:
        errors = {}
        for problem in error.errors():
            names = [part for part in problem["loc"] if isinstance(part, str)]  # the other parts are positions
            errors[names[-1]] = [problem["msg"]]
        return JSONResponse({"errors": errors}, 422)

    @api.exception_handler(synod.Taken)
    async def taken(_: Request, error: synod.Taken) -> JSONResponse:
        return JSONResponse({"errors": {field: ["is in use"] for field in error.fields}}, 422)

    @api.exception_handler(HTTPException)
    async def refused(_: Request, error: HTTPException) -> JSONResponse:
        return JSONResponse({"errors": {"body": [error.detail]}}, error.status_code, error.headers)
