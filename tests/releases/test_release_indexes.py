"""In PostgreSQL, an upgrade from 0.11.0 replaces the indexes of numbers and times, and every query has an index meanwhile."""

# ruff: noqa: F401, F811 -- imported fixtures

from pathlib import Path

import psycopg
import pytest

from _waiting import wait_for
from framework.state.state_databases import server, sql, url
from releases.processes import NEW, PATIENCE_S, Site

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure", "postgres"), pytest.mark.timeout(600)]

OLD = "0.11.0"
SERVICE = Path(__file__).with_name("service_with_numbers.py")
BUILT = "SELECT indexrelid FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
INDEXES = 4


def add(http, number, **fields):
    return http.post("/wallets", json={"id": number, **fields}).status_code


def page(http, **query):
    return http.post("/pages", json=query).raise_for_status().json()


def fill(http, url):
    for number, units in enumerate([10**19, 5, 7, None]):
        assert add(http, number, units=units, amount=f"{number}.5", opens=f"10:00+0{number}:00") == 200
    wait_for(lambda: len(sql(url, BUILT)) == INDEXES, "the indexes", PATIENCE_S)


def check_side_by_side(old, new):
    """Each version continues the other's pages, and respects its unique values."""
    for number, (one, other) in enumerate([(old, new), (new, old)]):
        for order, rest in [("units", [2]), ("-amount", [1])]:
            first = page(one, order_by=order, limit=1, id__in=[1, 2])
            assert page(other, order_by=order, id__in=[1, 2], after=first["next"])["ids"] == rest
        assert add(one, 10 + number, amount=f"1.0000000000000000000{number}") == 200
        assert add(other, 20, amount=f"1.0000000000000000000{number}0") == 409


def is_exact(http):
    return page(http, units__gt=0, order_by="-units")["ids"] == [0, 2, 1]


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_table_keeps_its_indexes_until_the_new_ones_are_built(synod_cell, url, tmp_path, is_large):
    """A small table needs none, so its queries are exact at once."""
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    with site.instance(OLD, SERVICE) as old, psycopg.connect(url) as session:
        fill(old, url)
        if is_large:
            for number in range(100, 130):
                old.post("/ballast", params={"number": number}).raise_for_status()
        before = sql(url, BUILT)
        session.execute("SELECT pg_advisory_lock(%s)", [int.from_bytes(b"synodv")])  # as if it were building
        session.commit()
        with site.instance(NEW, SERVICE) as new:
            check_side_by_side(old, new)
            assert is_exact(new) != is_large
            session.close()
            wait_for(lambda: len(sql(url, BUILT)) == 2 * INDEXES and is_exact(new), "the new indexes", PATIENCE_S)
            assert page(new, opens__gte="08:00Z", order_by="opens")["ids"] == [2, 1, 0]
            assert add(old, 30, units=-(10**30)) == 200
            assert page(new, units__lt=0)["ids"] == [30]
        assert set(before) < set(sql(url, BUILT))
        assert page(old, units=5)["ids"] == [1]


def test_a_role_that_cannot_create_the_functions_keeps_serving(synod_cell, url, tmp_path):
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    with site.instance(OLD, SERVICE) as old:
        fill(old, url)
        sql(url, "CREATE ROLE visitor LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO visitor")
        try:
            sql(url, "GRANT USAGE ON SCHEMA public TO visitor")
            with site.instance(NEW, SERVICE, DATABASE=url.replace("user=postgres", "user=visitor")) as new:
                check_side_by_side(old, new)
                assert len(sql(url, BUILT)) == INDEXES
        finally:
            sql(url, "DROP OWNED BY visitor; DROP ROLE visitor")
