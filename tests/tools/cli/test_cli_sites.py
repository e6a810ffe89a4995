"""`synod member add-edge` and `synod member remove`, against a `--join` cell of one real machine."""

import contextlib
import errno
import json
import tomllib
from collections.abc import Iterator

import pytest

from _cells import synod
from _edge_sites import PATIENCE_S, Headquarters, headquarters  # noqa: F401 -- a fixture
from _waiting import wait_for
from synod.base import OutcomeUnknown, UserError
from synod.certs import Secret
from synod.machine import SiteFile
from synod.tools.cli import _member_sites

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(tmp_path_factory) -> Iterator[Headquarters]:
    with contextlib.closing(Headquarters(tmp_path_factory.mktemp("cell"))) as made:
        made.start(app=None)
        yield made


@pytest.fixture
def cell(running, tmp_path) -> Iterator[Headquarters]:
    """The cell without sites. Commands run in an empty directory."""
    running.path = tmp_path
    yield running
    for id_ in site_ids(running):
        succeeds(running, "remove", str(id_))


def succeeds(cell: Headquarters, *words: str) -> str:
    done = cell.command("member", *words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def fails(cell: Headquarters, *words: str) -> str:
    done = cell.command("member", *words)
    assert done.returncode != 0, done.stdout
    return " ".join(done.stderr.split())


def site_ids(cell: Headquarters) -> list[int]:
    return [member["id"] for member in json.loads(succeeds(cell, "list", "--json"))["members"][1:]]


def test_the_file_is_private_and_lacks_the_secret(cell) -> None:
    assert json.loads(succeeds(cell, "add-edge", "a", "--json")) == {"id": 16, "file": "a.edge"}
    (file,) = cell.path.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert cell.secret.reveal() not in file.read_text()
    assert file.read_text().count("BEGIN PRIVATE KEY") == 1


def test_a_refused_command_changes_nothing(cell) -> None:
    succeeds(cell, "add-edge", "a")
    (cell.path / "b.edge").write_text("mine")
    before = {file: file.read_text() for file in cell.path.iterdir()}
    for name in ("", "Store", "17", "../x", "a.b", "a-", "a" * 64, "a\n"):
        assert "cannot be the name of a site" in fails(cell, "add-edge", name)
    assert "already has an edge site named a" in fails(cell, "add-edge", "a")
    assert "b.edge exists" in fails(cell, "add-edge", "b")
    assert "no edge site named 'c'" in fails(cell, "add-edge", "c", "--renew")
    assert "no edge site named 'c'" in fails(cell, "remove", "c")
    assert "for this cell and chroot" in fails(cell, "add-edge", "a", "--renew", f"--cell={cell.cell}/shop")
    assert "a cell that uses --join" in synod("member", "add-edge", "c", cell=cell.cell, cwd=cell.path).stderr
    assert {file: file.read_text() for file in cell.path.iterdir()} == before
    assert site_ids(cell) == [16]


@pytest.mark.parametrize("failure", [OSError(errno.ENOSPC, "No space left on device"), OutcomeUnknown("no response")])
def test_a_member_without_a_file_gets_one_with_renew(cell, monkeypatch, failure) -> None:
    def write_file(*_: object) -> None:
        raise failure

    with monkeypatch.context() as patched:
        patched.setattr(_member_sites, "write_file", write_file)
        assert "`synod member add-edge a --renew`" in fails(cell, "add-edge", "a")
    assert (site_ids(cell), list(cell.path.iterdir())) == ([16], [])
    succeeds(cell, "add-edge", "a", "--renew")
    assert (site_ids(cell), SiteFile.read(cell.path / "a.edge").name) == ([16], "a")


def test_ids_are_used_again_with_a_higher_incarnation(cell) -> None:
    succeeds(cell, "add-edge", "a")
    succeeds(cell, "add-edge", "b")
    assert "the file of a is revoked" in cell.command("member", "remove", "a").stderr
    succeeds(cell, "add-edge", "c")
    first, again = (tomllib.loads(SiteFile.read(cell.path / f"{name}.edge").config) for name in "ac")
    assert (again["id"], again["incarnation"]) == (first["id"], first["incarnation"] + 1)
    assert site_ids(cell) == [16, 17]


def test_the_limit_of_sites_is_named() -> None:
    members = [{"id": id_, "address": f"s{id_}.edge.invalid:1"} for id_ in range(16, 256)]
    assert _member_sites._id_for("a", {"members": members[:-1]}) == 255
    with pytest.raises(UserError, match="240 edge sites"):
        _member_sites._id_for("a", {"members": members})


def test_a_rotation_warns_until_each_site_is_renewed(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    """The site keeps its data: after the renewal it starts offline."""
    hq, old = headquarters, headquarters.secret
    new = Secret.new(old.made + 1, new_cell_within_s=0)

    def deploy(*secrets: Secret) -> None:
        hq.stop()
        hq.start(SYNOD_SECRET=",".join(secret.reveal() for secret in secrets))

    def is_warned() -> bool:
        return "with a file from the new secret: store-17." in hq.command("status").stdout

    hq.start()
    site = hq.add()
    site.start()
    site.ready()
    assert site.ask("/items/tea", "POST").json["stock"] == 1
    assert not is_warned()
    deploy(old, new)
    wait_for(lambda: site.ask("/items/milk", "POST").status == 200, "the site's return", PATIENCE_S)
    assert is_warned()
    both = {"SYNOD_SECRET": f"{new.reveal()},{old.reveal()}"}
    done = synod("member", "add-edge", site.name, "--renew", cell=hq.cell, environment=both, cwd=hq.path)
    assert done.returncode == 0, done.stderr
    site.link.cut()
    site.kill()
    site.start()
    site.ready()
    assert site.ask("/items/tea").json["stock"] == 1
    site.link.mend()
    wait_for(lambda: not is_warned(), "the end of the warning", PATIENCE_S)
    deploy(new)
    assert hq.ask("/items/tea", "POST").json["stock"] == 2
    wait_for(lambda: site.ask("/items/tea").json.get("stock") == 2, "a write under the new secret", PATIENCE_S)
