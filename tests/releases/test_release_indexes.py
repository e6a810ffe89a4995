"""In PostgreSQL, both versions share the indexes of numbers and times, and their queries are exact."""

from pathlib import Path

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


def test_each_version_continues_the_pages_and_respects_the_unique_values_of_the_other(synod_cell, url, tmp_path):
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    with site.instance(PREVIOUS, SERVICE) as old:
        for number, units in enumerate([10**19, 5, 7, None]):
            assert add(old, number, units=units, amount=f"{number}.5", opens=f"10:00+0{number}:00") == 200
        wait_for(lambda: len(sql(url, BUILT)) == INDEXES, "the indexes", PATIENCE_S)
        with site.instance(NEW, SERVICE) as new:
            for one, other in [(old, new), (new, old)]:
                for order, ids in [("-units", [0, 2, 1]), ("amount", [0, 1, 2]), ("opens", [2, 1, 0])]:
                    first = page(one, order_by=order, id__lt=3, limit=1)
                    assert first["ids"] + page(other, order_by=order, id__lt=3, after=first["next"])["ids"] == ids
            for number, (one, other) in enumerate([(old, new), (new, old)]):
                assert add(one, 10 + number, amount=f"1.0000000000000000000{number}") == 200
                assert add(other, 20, amount=f"1.0000000000000000000{number}0") == 409
