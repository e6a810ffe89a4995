"""The same handlers behave the same on PostgreSQL: the tests of `test_state_service`, with a URL for `state=True`."""

# ruff: noqa: F401, F811 -- pytest collects the imported tests and fixtures

import pytest
from starlette.testclient import TestClient

import synod
from framework.state.state_databases import server, sql, url
from framework.state.test_state_service import (
    shop,
    test_a_function_saves_when_it_returns,
    test_a_read_finds_the_key_of_the_writes_to_its_resource,
    test_a_read_that_changes_its_copy_fails,
    test_a_retry_gets_the_stored_response_and_does_not_run,
    test_a_stream_is_saved_at_its_end_and_applied_once,
    test_a_write_is_saved_and_a_rejected_one_is_not,
    test_an_early_save_survives_an_error_and_is_applied_once,
    test_an_empty_dict_deletes_the_key,
    test_changes_of_background_tasks_are_dropped_with_one_warning,
    test_invalid_state_is_rejected_whole,
)

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]


@pytest.fixture(autouse=True)
def _on_postgres(url, monkeypatch):
    service = synod.Service
    monkeypatch.setattr(synod, "Service", lambda *given, **options: service(*given, **options | {"state": url}))
    yield
    assert sql(url, "SELECT count(*) FROM synod_state_names") == [(1,)]


@pytest.fixture
def client(synod_cell):
    with TestClient(shop()) as client:
        yield client


def test_the_functions_of_a_system_keep_their_state_in_the_database(synod_cell, url):
    def add(request):
        item = synod.state()
        item["count"] = item.get("count", 0) + 1
        return item["count"]

    for count in (1, 2):
        with synod.DistributedSystem([add], synod_cell.hosts, state=url) as system:
            assert system.process_request(synod.Request("write", 17)).value == count


def test_the_handlers_of_a_distributed_system_share_their_state(url, synod_cell):
    def count(request):
        state = synod.state()
        if request.type == "write":
            state["count"] = state.get("count", 0) + 1
        return state["count"]

    for expected in (1, 2):
        with synod.DistributedSystem([count, count], synod_cell.hosts, state=url) as system:
            assert system.process_request(synod.Request("write", b"\0\xff")).value == expected
            assert system.process_request(synod.Request("read", b"\0\xff")).value == expected
    assert sql(url, "SELECT name, value->>'count' FROM synod_state") == [("system:default", "2")]
