"""This version still writes what only the previous release reads. That release takes a peer without it for an older one.

Other tests cover the remaining fields: `canonical_keys` and `link` in `test_release_keys`, the names below `clients` in
`test_release_first_table`, and the bytes of a Hello in `tests/server/test_server_upgrade.py`.
"""

import asyncio
import json
from pathlib import Path

import httpx2
from pydantic import BaseModel

import synod
from _cells import config_document, write_config
from _waiting import wait_until
from releases import PREVIOUS
from releases.processes import NEW, PATIENCE_S, SIDE_BY_SIDE, SYNOD, Site
from synod.formats.services import Instance

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_first_table.py")


def test_an_old_instance_still_checks_who_calls_its_functions(cell_site, synod_cell):
    """It checks nobody while any entry lacks `caller_hash`. Every reader of the cell knows the secret of its port."""
    cell, root = synod_cell.connect_blocking(), "/shards/bank/instances"
    with cell_site.instance(NEW, SERVICE), cell_site.instance(PREVIOUS, SERVICE) as http:
        entries = [Instance.decode(name, cell.get(f"{root}/{name}")[0]) for name in cell.children(root)]
        [old] = [entry for entry in entries if entry.synod == PREVIOUS]
        assert [http.post("/bonuses?name=ann").json() for _ in range(2)] == [1, 2]
        headers = {"Synod-Secret": old.secret, "Synod-Forward": "yes"}
        with httpx2.Client(
            base_url=f"http://{old.address}", headers=headers, trust_env=False, timeout=PATIENCE_S
        ) as reader:
            response = reader.post("/.synod/functions/credit/ann", json={"name": "ann"})
        assert (response.status_code, "only the writers" in response.text) == (403, True)


class Limits(BaseModel, frozen=True):
    uploads: int = 1


class Shop(BaseModel, frozen=True):
    limits: Limits = Limits()


async def test_the_old_command_changes_a_nested_setting_of_a_running_program(cell_site, synod_cell):
    """It refuses dotted names while any entry lacks `shape`."""
    async with synod.connect(synod_cell.hosts) as cell, synod.Settings(Shop, "/settings/shop", cell=cell) as settings:
        words = ["settings", "set", "/settings/shop", "limits.uploads=5"]
        await asyncio.to_thread(cell_site.run, PREVIOUS, *SYNOD, *words)
        await wait_until(lambda: settings.now.limits.uploads == 5, "the new value")


def test_the_old_command_shows_a_lock_of_a_chroot(tmp_path):
    """It refuses to show a chroot if the replica's response lacks the header `X-Chroot`."""
    document = config_document(tmp_path)
    config, hosts = write_config(tmp_path / "replica.toml", document), document["listen"]["client"]
    site = Site(tmp_path, SYNOD_CELL=f"{hosts}/team")
    site.run(NEW, *SYNOD, "format", config)
    with site.process(NEW, *SYNOD, "serve", config):
        site.run(NEW, *SYNOD, "create", "/team", "--cell", hosts, "--timeout", str(PATIENCE_S))
        with synod.BlockingCell(f"{hosts}/team") as cell, cell.lock("/locks/report"):
            listed = site.run(PREVIOUS, *SYNOD, "locks", "/locks/report", "--json")
    assert [lock["path"] for lock in json.loads(listed)["locks"]] == ["/locks/report"]
