"""Outside a keyed request, the errors name the usual cause: the server runs the application without its `Service`."""

import contextlib
import sqlite3

import pytest

import synod


def test_the_error_suggests_that_the_server_runs_the_inner_application():
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        for call in (synod.current_run, lambda: synod.fenced(connection)):
            with pytest.raises(synod.UserError, match=r"the server runs the Service.*not `uvicorn shop:api`"):
                call()
