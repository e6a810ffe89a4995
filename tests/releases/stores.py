"""A `site` on either store, for services that read `BANK_DATABASE`. A test module also imports `server` and `url`."""

import pytest

from _waiting import wait_for
from framework.state.state_databases import sql
from releases.processes import PATIENCE_S, Site

POSTGRES = pytest.mark.requires("postgres")
STORES = ["cell", pytest.param("postgres", marks=POSTGRES)]
CELL_FIRST = ["cell", pytest.param("postgres", marks=[POSTGRES, pytest.mark.thorough])]
"""For a test of what instances do together, where another test covers what each store holds."""


@pytest.fixture
def site(store, request, synod_cell, tmp_path):
    database = {"BANK_DATABASE": request.getfixturevalue("url")} if store == "postgres" else {}
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts, **database)


def view_objects(site, *, indexes):
    """Return the IDs and definitions of what views and tables have created in PostgreSQL, once so many indexes are built."""
    if (database := site.variables.get("BANK_DATABASE")) is None:
        return None
    built = """SELECT indexrelid, pg_get_indexdef(indexrelid) FROM pg_index
        WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_' ORDER BY 1"""
    functions = "SELECT oid, pg_get_functiondef(oid) FROM pg_proc WHERE proname ~ '^synod_v[0-9]+_' ORDER BY 1"
    wait_for(lambda: len(sql(database, built)) >= indexes, "the indexes", PATIENCE_S)
    return sql(database, built), sql(database, functions)
