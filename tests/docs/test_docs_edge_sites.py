"""The commands of docs/operations/edge-sites.md work as written."""

import pytest

from _cells import synod
from _docs import example, page
from _edge_sites import PATIENCE_S, Headquarters, Place, headquarters  # noqa: F401 -- a fixture
from _waiting import wait_for
from synod.server import free_ports

PAGE = page("operations/edge-sites")


def commands(name: str) -> list[list[str]]:
    """The words of each command of an example, without its prompt."""
    return [line.split()[1:] for line in example(PAGE, name).splitlines() if "$ " in line]


@pytest.mark.slow
def test_a_site_is_added_checked_renewed_and_removed(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    """The laptop and the site share a directory here, so only `scp` is left out."""

    def at_laptop(name: str) -> None:
        done = headquarters.command(*commands(name)[0][1:])
        assert done.returncode == 0, done.stderr
        shown = [line for line in example(PAGE, name).splitlines() if "$ " not in line]
        assert set(shown) <= set(done.stdout.splitlines())

    headquarters.start()
    at_laptop("add-site")
    _, *run, option, data_dir = commands("add-site")[-1]
    assert option == "--data-dir"  # `launch` passes it
    site = Place(headquarters.path, "store", free_ports(1)[0])
    site.data_dir = headquarters.path / data_dir
    site.launch(*run, f"--port={site.port}")
    try:
        site.ready()
        assert site.ask("/items/tea", "POST").json == {"stock": 1, "by": "hq"}
        read = site.ask("/items/tea")
        assert read.json == {"stock": 1, "by": "hq", "at": "store"}
        assert "synod-age" in read.headers

        [[variable, _, *check]] = commands("check-site")
        login = dict([variable.split("=")])
        assert "store-17" in synod(*check, environment=login, cwd=headquarters.path).stdout

        at_laptop("renew-site")
        at_laptop("remove-site")
        site.says("was removed from its cell")
        wait_for(lambda: site.process.poll() is not None, "the end of the site", PATIENCE_S)
    finally:
        site.kill()
