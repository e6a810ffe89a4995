"""The lines of the log that the page shows."""

import logging

from page_world import replica


async def test_a_replica_that_has_stopped_follows_the_log_no_more(tmp_path):
    """A process may run many replicas, one after the other: each would keep the lines of all later ones."""
    log = logging.getLogger("synod.server")
    before = list(log.handlers)
    async with replica(tmp_path) as running:
        log.warning("a line for the page")
        assert "a line for the page" in [event["text"] for event in (await running.page("now"))["events"]]
    assert log.handlers == before
