"""`synod state` takes snapshots from the cells of earlier releases, and queries their backups."""

from pathlib import Path

import pytest

from _cells import config_document, write_config
from releases.processes import NEW, PATIENCE_S, SYNOD, Site, thorough

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure"), pytest.mark.timeout(600)]

SERVICE = Path(__file__).with_name("service_0_3_0.py")


@pytest.mark.parametrize(
    "old",
    [
        thorough("0.3.0"),
        thorough("0.4.0"),
        thorough("0.5.0"),
        thorough("0.6.0"),
        thorough("0.7.0"),
        thorough("0.8.0"),
        thorough("0.9.0"),
        thorough("0.10.0"),
        "0.11.0",
    ],
)
def test_the_cell_and_the_backup_of_a_release_are_read(old, tmp_path):
    document = config_document(tmp_path)
    config, state = write_config(tmp_path / "replica.toml", document), [*SYNOD, "state", "shop"]
    site = Site(tmp_path, SYNOD_CELL=document["listen"]["client"])
    site.run(old, *SYNOD, "format", config)
    with site.process(old, *SYNOD, "serve", config):
        site.run(old, *SYNOD, "ls", "/", "--timeout", str(PATIENCE_S))
        site.lines(old, SERVICE, "POST /items/caf%C3%A9 1", "POST /items/007 1")
        assert site.run(NEW, *state, "--export", "--snapshot") == site.run(old, *state, "--export")
        site.run(old, *SYNOD, "backup", "old.synod")
    query = "SELECT key, count FROM items ORDER BY key"
    assert site.lines(NEW, *state, "--from", "old.synod", "--json", "--sql", query) == [
        {"rows": [{"key": "/items/007", "count": 1}, {"key": "/items/café", "count": 1}]}
    ]
