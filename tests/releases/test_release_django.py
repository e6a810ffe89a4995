"""Binary bytes, long records and Django's sessions of the previous release open whole in this version and back."""

import hashlib
import json
import random
from functools import partial
from pathlib import Path

import pytest

from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.fleet import Fleet, under_load
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    state_command,
)
from releases.stores import CELL_FIRST, DEPLOYS, POSTGRES, view_objects

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_django.py")

SCANS = {"binary": b"\x89PNG", "empty": b"", "long": random.Random(7).randbytes(190_000), "text": "café".encode()}
"""In base64, the long one almost fills a record."""

INDEXES = 2


class User:
    """Sends one session cookie to any instance, even after a logout."""

    def __init__(self, http, name):
        key = http.post(f"/login/{name}", headers={"Cookie": ""}).raise_for_status().cookies["sessionid"]
        self._headers = {"Cookie": f"sessionid={key}"}

    def post(self, http, path, content=b""):
        return http.post(path, content=content, headers=self._headers)

    def summary(self, http):
        response = http.get("/summary", headers=self._headers)
        return None if response.status_code == 401 else response.raise_for_status().json()


def is_stored(http, content):
    return http.get(f"/contents/{hashlib.sha256(content).hexdigest()}").raise_for_status().content == content


def export(site, version):
    return [json.loads(line) for line in state_command(site, version, "--export").splitlines()]


def scans_in(rows):
    return {row["key"]: row["state"] for row in rows if row.get("key", "").startswith("/scans/")}


@pytest.mark.parametrize(("store", "first", "second"), DEPLOYS)
def test_bytes_long_records_and_sessions_open_in_the_other_version(site, first, second):
    """Binary bytes are also a unique value, a filter, and the argument of a pending call."""
    with site.instance(first, SERVICE) as http:
        zoe, bob = User(http, "zoë"), User(http, "bob")
        for name, content in SCANS.items():
            assert zoe.post(http, f"/scans/{name}", content).text == first
        bob.post(http, "/scans/late/tomorrow", b"\xff\x00").raise_for_status()
        bob.post(http, "/logout").raise_for_status()
        created = view_objects(site, indexes=INDEXES)

    exported = export(site, first)
    assert scans_in(exported)["/scans/binary"]["content"] == {"$base64": "iVBORw=="}
    assert [row["key"].split("/")[1] for row in exported if "expires_at" in row] == ["django-sessions"]
    with site.instance(second, SERVICE) as http:
        assert export(site, second) == exported
        assert zoe.summary(http) == {"user": "zoë", "uploads": len(SCANS), "size": sum(map(len, SCANS.values()))}
        assert bob.summary(http) is None
        for name, content in SCANS.items():
            assert is_stored(http, content)
            assert zoe.post(http, "/scans/duplicate", content).status_code == 409
            assert zoe.post(http, f"/scans/{name}", content + b"\xff").text == second
            assert zoe.post(http, f"/scans/{name}", content).text == second
        assert scans_in(export(site, second)) == scans_in(exported)

        http.get("/calls").raise_for_status()
        assert is_stored(http, b"\xff\x00")
        zoe.post(http, "/logout").raise_for_status()
        assert zoe.summary(http) is None
        for before, after in zip(created or (), view_objects(site, indexes=INDEXES) or (), strict=True):
            assert set(before) <= set(after)


@POSTGRES
def test_both_versions_define_the_functions_of_commits_alike(postgres_site, url):
    """Whichever version starts first creates them for both, so a changed function needs a new name."""

    def created_by(version):
        with postgres_site.instance(version, SERVICE) as http:
            User(http, "zoë").post(http, "/scans/first").raise_for_status()
        return dict(sql(url, "SELECT proname, pg_get_functiondef(oid) FROM pg_proc WHERE proname ^@ 'synod_v3_'"))

    released = created_by(PREVIOUS)
    assert released.keys() == {"synod_v3_changed", "synod_v3_claim"}
    sql(url, "DROP FUNCTION synod_v3_changed, synod_v3_claim")
    assert created_by(NEW) == released


@pytest.mark.parametrize("store", CELL_FIRST)
def test_a_user_stays_logged_in_through_a_rolling_upgrade_and_its_rollback(site):
    """Each upload changes the session and a long record at one instance, and the next instance shows both."""
    versions = set()

    def upload(name, user, number):
        content = random.Random(f"{name} {number}").randbytes(70_000)
        with fleet.balanced(number) as http:
            versions.add(user.post(http, f"/scans/{name}", content).raise_for_status().text)
        with fleet.balanced(number + 1) as http:
            assert is_stored(http, content)
            assert user.summary(http) == {"user": name, "uploads": number + 1, "size": len(content)}

    with Fleet(site, SERVICE) as fleet:
        first = fleet.start(PREVIOUS)
        with under_load(*(partial(upload, name, User(first, name)) for name in ("ann", "bob"))) as wait_for_calls:
            for version in (NEW, PREVIOUS):
                fleet.start(version)
                wait_for_calls(4)
                fleet.stop_oldest()
                wait_for_calls(4)
    assert versions == {PREVIOUS, NEW}
