"""`synod run --edge` as real processes."""

import re
import shutil
import signal
from unittest.mock import Mock

import pytest

from _cells import synod
from _edge_sites import PATIENCE_S, Headquarters, Site, headquarters  # noqa: F401 -- a fixture
from _waiting import wait_for

pytestmark = pytest.mark.slow


def ends(site: Site, text: str) -> None:
    """Check that the site exits with the code for a new file, and that its last words are the reason."""
    wait_for(lambda: site.process.poll() is not None, "the end of the site", PATIENCE_S)
    log = site.log.read_text()
    assert site.process.returncode == 1, log
    assert text in log.splitlines()[-1]
    assert "restarting it" not in log


def test_a_site_outlives_a_cut_and_a_kill_but_not_its_removal(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    headquarters.start()
    headquarters.ask("/items/tea", "POST")
    site = headquarters.add()
    site.start(SYNOD_SECRET=headquarters.secret.reveal(), SYNOD_JOIN=headquarters.cell)
    site.ready()
    site.says("Remove the secret from this machine")
    assert {"SYNOD_SECRET", "SYNOD_JOIN"}.isdisjoint(site.ask("/process").json["environment"])
    assert site.ask("/items/coffee", "POST").json == {"stock": 1, "by": "hq"}

    site.link.cut()
    assert headquarters.ask("/items/tea", "POST").json["stock"] == 2
    site.kill()
    site.start()
    site.says("1 instance at")
    site.process.send_signal(signal.SIGHUP)
    site.says("all instances were restarted")
    assert site.log.read_text().count("serves clients at") == 1
    assert site.ask("/items/tea").json == {"stock": 1, "by": "hq", "at": site.name}

    site.link.mend()
    wait_for(lambda: site.ask("/items/tea").json["stock"] == 2, "the missed write", PATIENCE_S)
    login = {"SYNOD_CONFIG": str(site.data_dir / "client.toml")}
    assert "state" in synod("ls", "/", environment=login).stdout
    assert "is an edge site" in synod("member", "list", environment=login).stderr

    assert headquarters.command("member", "remove", site.name).returncode == 0
    ends(site, "was removed from its cell")
    site.link.cut()
    site.start()
    ends(site, "was removed from its cell")


def test_a_site_needs_a_link_at_first_and_keeps_to_one_disk(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    """An empty directory looks the same to the cell on a second machine, and after a loss."""
    headquarters.start(app=None)
    (headquarters.path / "shop.py").touch()
    site = headquarters.add()
    site.link.cut()
    site.start("--instances=0")
    site.says("has no copy of the cell's data yet")
    assert re.search(r"cannot reach \S+:\d+ ", site.log.read_text())
    assert site.ask("/").status == 0
    site.link.mend()
    site.says("maintenance")

    second = Site(headquarters.path, "second", site.link)
    shutil.copy(site.file, second.file)
    second.start("--instances=0")
    try:
        ends(second, "has already run with another data directory")
        assert "member replace" not in second.log.read_text()
    finally:
        second.kill()
    assert site.process.poll() is None

    shutil.rmtree(site.data_dir / "edge/data")
    ends(site, "was deleted")
    site.file.unlink()
    assert headquarters.command("member", "remove", site.name).returncode == 0
    assert headquarters.command("member", "add-edge", site.name).returncode == 0
    site.start("--instances=0")
    site.says("maintenance")
    site.stop()


@pytest.mark.thorough
def test_a_site_serves_a_restored_cell_after_the_cure_that_its_error_names(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    headquarters.start()
    site = headquarters.add()
    site.start()
    site.ready()
    assert site.ask("/items/tea", "POST").json["stock"] == 1
    assert headquarters.command("backup", "monday.synod").returncode == 0
    assert site.ask("/items/tea", "POST").json["stock"] == 2
    site.kill()
    headquarters.kill()

    shutil.rmtree(headquarters.data_dir)
    secret = headquarters.command("secret", "--for-restore").stdout.strip()
    headquarters.secret = Mock(reveal=lambda: secret)
    headquarters.start(f"--restore={headquarters.path / 'monday.synod'}")
    site.file.unlink()
    assert headquarters.command("member", "add-edge", site.name).returncode == 0
    site.start()
    site.says(f"{site.data_dir.name}/edge, and start again with the same file")
    site.process.wait(PATIENCE_S)

    shutil.rmtree(site.data_dir / "edge")
    site.start()
    site.ready()
    assert site.ask("/items/tea").json["stock"] == 1
    assert site.ask("/items/tea", "POST").json["stock"] == 2
