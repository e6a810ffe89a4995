"""The cases of the parameter `store`, and what a service has created in PostgreSQL."""

import pytest

from _waiting import wait_for
from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.processes import NEW, PATIENCE_S

POSTGRES = pytest.mark.requires("postgres")
STORES = ["cell", pytest.param("postgres", marks=POSTGRES)]
CELL_FIRST = ["cell", pytest.param("postgres", marks=[POSTGRES, pytest.mark.thorough])]
"""For a test of what instances do together, where another test covers what each store holds."""

DEPLOYS = [
    pytest.param("cell", PREVIOUS, NEW, id="cell-upgrade"),
    pytest.param("cell", NEW, PREVIOUS, id="cell-rollback"),
    pytest.param("postgres", PREVIOUS, NEW, id="postgres-upgrade", marks=POSTGRES),
    pytest.param("postgres", NEW, PREVIOUS, id="postgres-rollback", marks=[POSTGRES, pytest.mark.thorough]),
]
"""The store, the version that writes first, and the version that continues."""


def view_objects(site, *, indexes):
    """Return the IDs and definitions of what views and tables have created in PostgreSQL, once so many indexes are built."""
    if (database := site.variables.get("BANK_DATABASE")) is None:
        return None
    built = """SELECT indexrelid, pg_get_indexdef(indexrelid) FROM pg_index
        WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_' ORDER BY 1"""
    functions = "SELECT oid, pg_get_functiondef(oid) FROM pg_proc WHERE proname ~ '^synod_v[0-9]+_' ORDER BY 1"
    wait_for(lambda: len(sql(database, built)) >= indexes, "the indexes", PATIENCE_S)
    return sql(database, built), sql(database, functions)
