"""Live settings are changed on the page of a replica."""

from dataclasses import dataclass

import pytest
from page_world import replica

import synod
from synod.tools.cli._page_edits import edit


@dataclass(frozen=True)
class Shop:
    discount: int = 0
    banner: str = ""


PATH = "/settings/shop"


async def test_a_running_instance_tries_a_value_before_it_is_published(tmp_path):
    """What it refuses is not published, with its own message; what it accepts arrives, and the history says who and why."""
    async with (
        replica(tmp_path, edit=edit) as running,
        synod.connect(running.hosts) as cell,
        synod.Settings(Shop, PATH, cell=cell) as shop,
    ):
        asked = {"path": PATH, "values": {"discount": 10}}
        tried = await running.operate("settings", **asked, only_try=True)
        assert (tried["is_published"], tried["version"], shop.version) == (False, 1, 0)
        assert tried["tried_by"]
        done = await running.operate("settings", **asked, why="<i>sale</i>", seen=0)
        assert done["is_published"]
        await running.until(
            "settings", lambda found: found["settings"] and found["settings"][0]["instances"][0]["version"] == 1
        )
        assert shop.now.discount == 10
        refused = await running.operate("settings", path=PATH, values={"discount": "much"})
        assert "nothing was published" in refused["error"].lower()
        assert "discount" in refused["error"]
        late = await running.operate("settings", path=PATH, values={"discount": 20}, seen=0)
        assert "has changed from version 0" in late["error"]
        misspelled = await running.operate("settings", path=PATH, typed={"discont": "5"})
        assert "no field 'discont' (did you mean 'discount'?)" in misspelled["error"]
        unknown = await running.operate("settings", path=PATH, values={"colour": "red"}, force=True)
        assert unknown["unknown"] == ["colour"]
        back = await running.operate("settings", path=PATH, back=1)
        assert back["version"] == 3
        history = await running.until(
            "settings", lambda found: len(found["settings"][0]["history"]) == 3 and found["settings"][0]["history"]
        )
        assert [one["why"] for one in history] == ["back to version 1", "", "<i>sale</i>"]
        assert history[0]["changes"] == [{"name": "colour", "environment": "", "before": '"red"', "after": None}]
        assert history[2]["changes"] == [{"name": "discount", "environment": "", "before": None, "after": "10"}]
        assert history[2]["by"] == "an operator"


async def test_values_are_shown_and_published_as_they_are_written(tmp_path):
    """A browser would round large numbers, and `null` is a value: it is not the default."""
    large = 9_223_372_036_854_775_807
    async with replica(tmp_path, edit=edit) as running, synod.connect(running.hosts) as cell:
        path = "/settings/europe/shop"
        await running.operate("settings", path=path, typed={"id": str(large), "limit": "null", "text": "NaN"})
        await running.operate("settings", path=path, typed={"limit": "5"})
        (shown,) = await running.until(
            "settings",
            lambda found: found["settings"] and found["settings"][0]["now"]["version"] == 2 and found["settings"],
        )
        assert shown["path"] == path, "settings may be in directories"
        assert shown["now"]["values"] == {"id": str(large), "limit": "5", "text": '"NaN"'}
        assert shown["history"][0]["changes"] == [{"name": "limit", "environment": "", "before": "null", "after": "5"}]
        assert str(large).encode() in (await cell.get(path))[0]


@pytest.mark.parametrize("written", [b"something else", b""])
async def test_overwritten_settings_are_shown_with_a_way_back(tmp_path, written):
    """Instances keep the last version, so the page shows it. The versions in the history are no settings of their own."""
    async with replica(tmp_path, edit=edit) as running, synod.connect(running.hosts) as cell:
        for path in (PATH, f"{PATH}/europe"):
            await running.operate("settings", path=path, values={"discount": 10})
        await cell.set(PATH, written)
        shop, europe = (await running.page("settings"))["settings"]
        assert (shop["now"]["values"], shop["is_overwritten"]) == ({"discount": "10"}, True)
        assert (europe["path"], europe["is_overwritten"]) == (f"{PATH}/europe", False)
        assert (await running.operate("settings", path=PATH, back=1, seen=shop["now"]["version"]))["version"] == 2


async def test_a_rollback_that_is_not_published_changes_nothing(tmp_path):
    """The znode may hold the only copy of another application's data, so only a published version replaces that data."""
    async with replica(tmp_path, edit=edit) as running, synod.connect(running.hosts) as cell:
        await running.operate("settings", path=PATH, values={"discount": 10})
        await cell.set(PATH, b"something else")
        assert not (await running.operate("settings", path=PATH, back=1, only_try=True))["is_published"]
        assert "Nothing was published" in (await running.operate("settings", path=PATH, back=1, seen=7))["error"]
        assert (await cell.get(PATH))[0] == b"something else"


async def test_requests_that_name_nothing_are_refused(tmp_path):
    """Nothing is published, and the answer says what is missing."""
    async with replica(tmp_path, edit=edit) as running:
        for asked in ({}, {"path": PATH}, {"path": PATH, "values": [1]}, {"path": PATH, "back": "x"}):
            assert "nothing was published" in (await running.operate("settings", **asked))["error"].lower()
        alone = await running.operate("settings", path=PATH, values={"discount": 1})
        assert (alone["is_published"], alone["tried_by"]) == (True, "")
