"""`synod state` takes snapshots from a cell of the previous release, and queries its backup."""

from pathlib import Path

from _cells import config_document, write_config
from releases import PREVIOUS
from releases.processes import (
    NEW,
    PATIENCE_S,
    SIDE_BY_SIDE,
    SYNOD,
    Site,
)

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_state.py")


def test_the_cell_and_the_backup_of_the_previous_release_are_read(tmp_path):
    document = config_document(tmp_path)
    config, state = write_config(tmp_path / "replica.toml", document), [*SYNOD, "state", "shop"]
    site = Site(tmp_path, SYNOD_CELL=document["listen"]["client"])
    site.run(PREVIOUS, *SYNOD, "format", config)
    with site.process(PREVIOUS, *SYNOD, "serve", config):
        site.run(PREVIOUS, *SYNOD, "ls", "/", "--timeout", str(PATIENCE_S))
        site.lines(PREVIOUS, SERVICE, "POST /items/caf%C3%A9 1", "POST /items/007 1")
        assert site.run(NEW, *state, "--export", "--snapshot") == site.run(PREVIOUS, *state, "--export")
        site.run(PREVIOUS, *SYNOD, "backup", "old.synod")
    query = "SELECT key, count FROM items ORDER BY key"
    assert site.lines(NEW, *state, "--from", "old.synod", "--json", "--sql", query) == [
        {"rows": [{"key": "/items/007", "count": 1}, {"key": "/items/café", "count": 1}]}
    ]
