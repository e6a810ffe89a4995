"""In PostgreSQL, an upgrade from 0.11.0 replaces the indexes of numbers and times, and queries are exact meanwhile, or fail."""

from pathlib import Path

import psycopg
import pytest

from _waiting import wait_for
from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.processes import (
    NEW,
    PATIENCE_S,
    SIDE_BY_SIDE,
    Site,
)
from releases.stores import POSTGRES

pytestmark = [*SIDE_BY_SIDE, POSTGRES]

SERVICE = Path(__file__).with_name("service_with_numbers.py")
BUILT = "SELECT indexrelid FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
INDEXES = 4


def add(http, number, **fields):
    return http.post("/wallets", json={"id": number, **fields}).status_code


def page(http, **query):
    return http.post("/pages", json=query).raise_for_status().json()


def fill(http, url, first=10**19):
    for number, units in enumerate([first, 5, 7, None]):
        assert add(http, number, units=units, amount=f"{number}.5", opens=f"10:00+0{number}:00") == 200
    wait_for(lambda: len(sql(url, BUILT)) == INDEXES, "the indexes", PATIENCE_S)


def check_side_by_side(old, new):
    """Each version continues the other's pages, and respects its unique values."""
    for one, other in [(old, new), (new, old)]:
        for order, rest in [("units", [2]), ("-amount", [1])]:
            first = page(one, order_by=order, limit=1, id__in=[1, 2])
            assert page(other, order_by=order, id__in=[1, 2], after=first["next"])["ids"] == rest
    for number, (one, other) in enumerate([(old, new), (new, old)]):
        assert add(one, 10 + number, amount=f"1.0000000000000000000{number}") == 200
        assert add(other, 20, amount=f"1.0000000000000000000{number}0") == 409


def is_exact(http):
    return page(http, units__gt=0, order_by="-units")["ids"] == [0, 2, 1]


def status(http, **query):
    return http.post("/pages", json=query).status_code


def uses_previous_indexes(http):
    """Their column for the IDs cannot hold this bound."""
    return status(http, id__gt=2**63) == 400


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_table_keeps_its_indexes_until_the_new_ones_are_built(synod_cell, url, tmp_path, is_large):
    """A small table needs none. Nor does a query use them for a field with a value that they misplace."""
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    with site.instance(PREVIOUS, SERVICE) as old, psycopg.connect(url) as session:
        fill(old, url)
        if is_large:
            for number in range(100, 130):
                old.post("/ballast", params={"number": number}).raise_for_status()
        before = sql(url, BUILT)
        session.execute("SELECT pg_advisory_lock(%s)", [int.from_bytes(b"synodv")])  # as if it were building
        session.commit()
        with site.instance(NEW, SERVICE) as new:
            assert is_exact(new)
            assert page(new, opens__gte="08:00Z", order_by="opens")["ids"] == [2, 1, 0]
            assert page(new, opens=None, id__lt=100)["ids"] == []
            for suffix, tail, ids in [("lt", "1", [0, 1]), ("gte", "1", [2, 3]), ("gt", "", [2, 3])]:
                assert page(new, **{f"amount__{suffix}": f"1.5{'0' * 20}{tail}"})["ids"] == ids
            assert page(new, amount__lte=f"1.4{'9' * 20}")["ids"] == [0]
            check_side_by_side(old, new)
            assert page(new, amount__gt=1, amount__lt="1.1")["ids"] == [11]
            assert uses_previous_indexes(new) == is_large
            session.close()
            wait_for(lambda: len(sql(url, BUILT)) == 2 * INDEXES, "the new indexes", PATIENCE_S)
            wait_for(lambda: not uses_previous_indexes(new), "their use", PATIENCE_S)
            assert is_exact(new)
            assert page(new, opens__gte="08:00Z", order_by="opens")["ids"] == [2, 1, 0]
            assert add(old, 30, units=-(10**30)) == 200
            assert page(new, units__lt=0)["ids"] == [30]
        assert set(before) < set(sql(url, BUILT))
        assert page(old, units=5)["ids"] == [1]


def test_a_role_that_cannot_create_the_functions_serves_each_query_that_is_exact(synod_cell, url, tmp_path):
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    with site.instance(PREVIOUS, SERVICE) as old:
        fill(old, url, first=1)
        sql(url, "CREATE ROLE visitor LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO visitor")
        try:
            sql(url, "GRANT USAGE ON SCHEMA public TO visitor")
            with site.instance(NEW, SERVICE, DATABASE=url.replace("user=postgres", "user=visitor")) as new:
                check_side_by_side(old, new)
                assert len(sql(url, BUILT)) == INDEXES
                assert status(new, order_by="amount") == status(new, order_by="opens") == 503
                assert page(new, amount="1.00000000000000000001")["ids"] == [11]
                assert page(new, units__gt=5)["ids"] == [2]
                for number in range(100, 400):  # more than one page of the search
                    assert add(old, number) == 200
                assert add(old, 30, units=10**19) == 200
                wait_for(lambda: status(new, units__gt=5) == 503, "the search", PATIENCE_S)
                assert "as the owner of synod_state" in new.post("/pages", json={"units": None}).text
                assert page(new, units=5)["ids"] == [1]
        finally:
            sql(url, "DROP OWNED BY visitor; DROP ROLE visitor")
