"""Live settings: typed, layered, checked before they are published, and never replaced by what is wrong."""

import asyncio
import json
import logging
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal, NewType, TypeAliasType

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, ConfigDict, Field, Secret, SecretStr

import synod
from _cells import synod as synod_command
from _waiting import cancel_after, wait_until
from synod.base import ConnectionLoss, LocalProtocolError, NoAuth, NotApplied, UserError
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.client._internal import CellHandle
from synod.core.replica import digest_identity
from synod.framework.settings import _trials, try_elsewhere
from synod.framework.settings._model import Model
from synod.settings import Editor, Settings, SettingsChanged, Version

PATH = "/settings/shop"


class Shop(BaseModel):
    discount: float = Field(0, ge=0, le=50)
    banner: str = ""
    token: SecretStr = SecretStr("")


@dataclass(frozen=True)
class Plain:
    limit: int = 10
    names: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.limit < 0:
            raise ValueError("limit is below 0")


async def put(cell: synod.LocalCell, data: bytes) -> None:
    """Write to the settings as any program may."""
    async with cell.connect() as client:
        await client.set(PATH, data)


async def put_new(cell: synod.LocalCell, values: dict[str, object]) -> None:
    """Publish values without a check."""
    async with cell.connect() as client:
        await Editor(client, PATH).change(values)


async def test_a_change_reaches_every_instance(cell):
    """One process publishes, another one has the new value; the first object stays as it was."""
    told = []
    async with Settings(Shop, PATH, cell=cell) as one, Settings(Shop, PATH, cell=cell, on_change=told.append) as two:
        before = two.now
        assert (before.discount, two.version, two.sources["discount"]) == (0, 0, "default")
        await one.change({"discount": 10}, why="January sale")
        await wait_until(lambda: two.version == 1)
        assert (two.now.discount, two.sources["discount"], before.discount) == (10, "cell", 0)
        assert [shop.discount for shop in told] == [10]
        latest = (await one.editor.history())[0]
        assert (latest.version, latest.why, latest.values) == (1, "January sale", {"discount": 10})


async def test_what_the_class_refuses_is_never_published(cell):
    """Its own validators decide, and the sentence names the field."""
    async with Settings(Shop, PATH, cell=cell) as shop:
        for values, sentence in (
            ({"discount": 60}, "discount: Input should be less than or equal to 50"),
            ({"discuont": 5}, "has no field 'discuont'"),
            ({"token": "x"}, "token is a secret"),
        ):
            with pytest.raises(UserError, match=sentence):
                await shop.change(values)
        assert await shop.editor.history() == []


async def test_a_wrong_value_in_the_cell_leaves_the_last_good_one(cell, caplog):
    """Whatever another program writes: half an object, another type, a value out of range; and later changes still count."""
    async with Settings(Shop, PATH, cell=cell) as shop:
        await shop.change({"discount": 10})
        assert shop.now.discount == 10, "at once in the process that has changed it"
        for wrong in (
            b"",
            b"{",
            b"[]",
            b"[" * 200_000,
            b'{"version": 2, "values": {"discount": "x"}}',
            b'{"version": 2, "values": 7}',
            b'{"version": 2, "environments": [1]}',
            b'{"version": 2, "values": {"banner": NaN}}',
            b'{"version": 2, "values": {"banner": 1e999}}',
        ):
            caplog.clear()
            await put(cell, wrong)
            await wait_until(lambda: "the published values are invalid; keeping version 1" in caplog.text)
            assert shop.now.discount == 10
        await put(cell, b'{"version": 2, "values": {"discount": 30}}')
        await wait_until(lambda: shop.now.discount == 30)


async def test_emptied_settings_are_not_lost(cell):
    """Programs that start take the last ones of the history, and the next change counts on from there."""
    async with Settings(Shop, PATH, cell=cell) as shop:
        await shop.change({"discount": 10})
    await put(cell, b"")
    async with Settings(Shop, PATH, cell=cell) as shop:
        assert shop.now.discount == 10
        after = await shop.change({"banner": "hello"})
        assert (after.version, after.values) == (2, {"discount": 10, "banner": "hello"})


async def test_an_editor_goes_back_over_what_another_program_has_written(cell):
    """Else only deleting the settings with their history would help."""
    async with Settings(Shop, "/settings/shop", cell=cell.connect()) as shop:
        await shop.change({"discount": 10})
        await put(cell, b'{"discount": 20}')
        with pytest.raises(NotApplied, match="Restore a version from its history"):
            await shop.change({"discount": 11})
        assert (await shop.editor.back_to(1)).version == 2
        await shop.change({"discount": 11})
        assert [one.version for one in await shop.editor.history()] == [3, 2, 1]
        await put(cell, b'{"version": 1}')
        assert (await shop.change({"discount": 12})).version == 4, "also after an old version was put back"


async def test_a_program_starts_with_the_latest_version_that_it_can_use(cell):
    """A build that does not know the newest values goes back in the history."""
    async with Settings(Shop, PATH, cell=cell) as shop:
        await shop.change({"discount": 10})
        await shop.change({"discount": 20})
    await put(cell, json.dumps({"version": 3, "values": {"discount": 99}}).encode())
    async with Settings(Shop, PATH, cell=cell) as shop:
        assert (shop.now.discount, shop.version) == (20, 2)


async def test_the_nearest_layer_wins(cell, monkeypatch):
    """Default, cell, the cell's environment, and the process's own variable, in this order."""
    async with cell.connect() as client:
        editor = Editor(client, PATH)
        await editor.change({"discount": 10, "banner": "all"})
        await editor.change({"discount": 20}, environment="staging")
    monkeypatch.setenv("SYNOD_ENV", "staging")
    async with Settings(Shop, PATH, cell=cell) as shop:
        assert (shop.now.discount, shop.now.banner) == (20, "all")
        assert shop.sources == {"discount": "cell, staging", "banner": "cell", "token": "default"}
    monkeypatch.setenv("SHOP_DISCOUNT", "30")
    monkeypatch.setenv("SHOP_TOKEN", "12345")
    async with Settings(Shop, PATH, cell=cell) as shop:
        assert (shop.now.discount, shop.now.token.get_secret_value()) == (30, "12345")
        assert shop.sources["discount"] == "variable SHOP_DISCOUNT"
    async with Settings(Shop, PATH, cell=cell, environment="") as shop:
        assert shop.now.banner == "all"


async def test_a_proposal_is_checked_for_all_processes(cell, monkeypatch):
    """A variable of the process that checks it, or another environment, hides no wrong value."""
    monkeypatch.setenv("SHOP_DISCOUNT", "5")
    async with Settings(Shop, PATH, cell=cell) as shop, cell.connect() as client:

        async def check(version):
            assert await try_elsewhere(client, PATH, version)

        with pytest.raises(UserError, match="less than or equal to 50"):
            await shop.change({"discount": 99})
        for where in ("", "staging"):
            with pytest.raises(UserError, match=f"less than or equal to 50 .for {where}"):
                await Editor(client, PATH, check).change({"discount": 99}, environment=where)
        for force in (False, True):  # `force` skips the editor's own check, and leaves that of the running process
            with pytest.raises(UserError, match="token is a secret"):
                await Editor(client, PATH, check).change({"token": "12345"}, force=force)
        assert await shop.editor.history() == []
        # A value that is wrong already, in another environment, does not keep others from being changed.
        await Editor(client, PATH).change({"discount": 99}, environment="staging")
        await wait_until(lambda: shop.version == 1)
        await shop.change({"banner": "hello"}, reset=("token",))


@dataclass(frozen=True)
class Plans:
    plans: dict[int, int] = field(default_factory=dict)


async def test_values_are_checked_as_they_will_be_stored(cell):
    """JSON has only texts as keys, so whole numbers do not come back as such."""
    async with Settings(Plans, PATH, cell=cell) as plans:
        with pytest.raises(UserError, match='"1": 2'):
            await plans.change({"plans": {1: 2}})


@dataclass(frozen=True)
class Limits[Amount]:
    by_plan: frozendict[str, Amount] = frozendict()
    tiers: list[frozendict] | None = None


@dataclass(frozen=True)
class Quotas(Limits[int]):
    pass


async def test_a_dataclass_may_have_frozendicts_and_a_generic_base(cell):
    async with Settings(Quotas, PATH, cell=cell) as quotas:
        await quotas.change({"by_plan": frozendict(free=1), "tiers": [{"a": 2}]})
        await quotas.change({"by_plan.paid": 5})
        assert repr(quotas.now) == repr(Quotas(frozendict(free=1, paid=5), [frozendict(a=2)]))
        with pytest.raises(UserError, match="by_plan"):
            await quotas.change({"by_plan": {"free": "many"}})
    with pytest.raises(UserError, match="Define a subclass"):
        Settings(Limits[int], PATH, cell=cell)


@dataclass
class Account[Name]:
    name: Name
    password: SecretStr


@dataclass(frozen=True)
class Keys(Limits[SecretStr]):
    pass


@dataclass
class Range[Bound]:
    low: Bound


def test_the_fields_of_a_generic_class_have_its_arguments():
    """A secret in such a field stays out of the cell, and a decimal keeps its digits."""

    class App(BaseModel):
        account: Account[str] | None = None
        keys: Keys | None = None
        prices: Range[Decimal] | None = None

    model = Model(App)
    assert model.secret == {"account", "keys"}
    prices = model.parse("prices", '{"low": 0.12345678901234567890}')
    assert str(model.make({"prices": prices}).prices.low) == "0.12345678901234567890"


def test_a_field_may_have_other_names():
    """The value arrives under one of the names that pydantic reads."""

    class Named(BaseModel):
        limit: int = Field(0, validation_alias=AliasChoices("max", "limit_max"))
        banner: str = Field("", alias="title")

    assert Model(Named).make({"limit": 5, "banner": "hello"}) == Named(max=5, title="hello")


def test_a_secret_may_be_inside():
    """A model with a secret in it is one: the cell must not store it."""

    class Database(BaseModel):
        host: str = ""
        password: SecretStr = SecretStr("")
        replica: Database | None = None

    class App(BaseModel):
        databases: list[Database] = []
        name: str = ""

    assert Model(App).secret == {"databases"}


class Key(SecretStr):
    pass


@dataclass
class Login:
    password: SecretStr


class Secrets(BaseModel):
    token: SecretStr


class Secretary(BaseModel):
    name: str = ""


def test_secrets_are_told_by_their_type_and_not_by_a_name():
    """Also a subclass, and a field of a dataclass. The variable of a nested model is JSON, whatever the model is called."""

    class App(BaseModel):
        key: Key
        login: Login
        secrets: Secrets
        secretary: Secretary

    model = Model(App)
    assert model.secret == {"key", "login", "secrets"}
    assert model.parse("key", "1234") == "1234"
    assert model.parse("secrets", '{"token": "t"}') == {"token": "t"}


async def test_a_strict_model_takes_the_objects_of_its_fields(cell):
    """The cell has them as JSON, which has no enums, durations or tuples."""

    class Mode(Enum):
        SLOW = "slow"
        FAST = "fast"

    class Strict(BaseModel):
        model_config = ConfigDict(strict=True)
        mode: Mode = Mode.SLOW
        pause: timedelta = timedelta(0)
        count: int = 0

    async with Settings(Strict, PATH, cell=cell) as strict:
        await strict.change({"mode": Mode.FAST, "pause": timedelta(seconds=2)})
        assert (strict.now.mode, strict.now.pause) == (Mode.FAST, timedelta(seconds=2))
        with pytest.raises(UserError, match="count"):
            await strict.change({"count": "1"})


async def test_a_nested_model_arrives_as_it_was_given_or_is_refused(cell):
    """A model may write other names than it reads. Its values must not turn into the defaults."""

    class Writes(BaseModel):
        most: int = Field(1, serialization_alias="Most")

    class Reads(BaseModel):
        most: int = Field(1, validation_alias="Most")

    class App(BaseModel):
        writes: Writes = Writes()
        reads: Reads = Reads()

    async with Settings(App, PATH, cell=cell) as app:
        await app.change({"writes": Writes(most=5)})
        assert app.now.writes.most == 5
        with pytest.raises(UserError, match="Nothing was published"):
            await app.change({"reads": Reads(Most=5)})


async def test_access_lists_hold_below_the_settings(cell):
    """Programs that may only read them start; clients that may not read the settings cannot read the history."""
    admin_only, readers = [ACL(PERM_ALL, "auth", "")], [ACL(PERM_READ, "world", "anyone"), ACL(PERM_ALL, "auth", "")]
    async with cell.connect() as anyone, cell.connect() as admin:
        await admin.add_auth("digest", "admin:x")
        await Editor(admin, PATH).change({"discount": 10})
        await admin.set_acl(PATH, readers)
        async with Settings(Shop, PATH, cell=cell) as shop:
            assert shop.now.discount == 10
            with pytest.raises(NoAuth):
                await shop.change({"discount": 20})
            assert await try_elsewhere(admin, PATH, Version(2, {"discount": 20})), "it is asked all the same"
        await admin.set_acl(PATH, admin_only)
        await Editor(admin, PATH).change({"discount": 30})
        for number in (1, 2):
            with pytest.raises(NoAuth):
                await anyone.get(f"{PATH}/history/{number:010}")
        assert len(await Editor(admin, PATH).history()) == 2
        await admin.delete("/settings", recursive=True)


async def test_instances_with_a_login_of_their_own_are_asked(cell):
    """The access list that they see does not name other users. So they cannot show their entry to those who change the settings."""
    async with cell.connect() as admin, cell.connect() as app:
        await admin.add_auth("digest", "admin:x")
        await app.add_auth("digest", "app:y")
        await Editor(admin, PATH).change({"discount": 10})
        reader = ACL(PERM_READ, "digest", digest_identity(b"app:y").decode())
        await admin.set_acl(PATH, [ACL(PERM_ALL, "auth", ""), reader])
        async with Settings(Shop, PATH, cell=app):
            assert await try_elsewhere(admin, PATH, Version(2, {"discount": 20}))
            with pytest.raises(UserError, match="less than or equal to 50"):
                await try_elsewhere(admin, PATH, Version(2, {"discount": 60}))
        await admin.delete("/settings", recursive=True)


@pytest.mark.parametrize("protected", ["/settings", PATH])
async def test_an_instance_that_may_only_read_tries_the_first_version(cell, protected):
    """The access list was set before anything was published, so the instance cannot create the directory for its entry."""
    async with cell.connect() as admin:
        await admin.add_auth("digest", "admin:x")
        await admin.ensure_path(protected)
        await admin.set_acl(protected, [ACL(PERM_READ, "world", "anyone"), ACL(PERM_ALL, "auth", "")])
        try:
            async with Settings(Shop, PATH, cell=cell):
                with pytest.raises(UserError, match="less than or equal to 50"):
                    await try_elsewhere(admin, PATH, Version(1, {"discount": 60}))
        finally:
            await admin.delete("/settings", recursive=True)


@pytest.mark.parametrize("kind", [NewType("Token", SecretStr), TypeAliasType("Token", SecretStr)])
def test_a_secret_under_another_name_is_a_secret(kind):
    """Else the cell would store it."""

    class App(BaseModel):
        token: kind | None = None

    assert Model(App).secret == {"token"}


def test_a_variable_of_digits_is_a_text_where_the_field_takes_only_texts():
    """A program must start with a password such as 12345."""

    class App(BaseModel):
        password: Secret[str]
        code: Annotated[str, Field(min_length=1)] | None
        api: Literal["1", "2"]
        workers: Literal["auto"] | int

    model = Model(App)
    assert [model.parse(name, "2") for name in model.fields] == ["2", "2", "2", 2]


async def test_true_in_place_of_one_is_tried(cell):
    """For Python the two are equal, but the instances of that environment would refuse it."""
    async with Settings(Plain, PATH, cell=cell) as plain:
        await plain.change({"limit": 1})
        with pytest.raises(UserError, match="is not of type int"):
            await plain.editor.change({"limit": True}, environment="staging")


async def test_an_instance_is_listed_as_long_as_it_runs(cell):
    """In every session, and not for as long as the program's own client lives."""
    async with cell.connect() as client, cell.connect() as other:

        async def listed() -> list[str]:
            return await other.children(f"{PATH}/instances")

        async with Settings(Shop, PATH, cell=client):
            (first,) = await listed()
            await asyncio.to_thread(cell.expire, client.session_id)
            async with asyncio.timeout(20):
                while await listed() in ([], [first]):  # noqa: ASYNC110 -- as above
                    await asyncio.sleep(0.01)  # between two looks
        assert await listed() == []


async def test_two_editors_do_not_undo_each_other(cell):
    """Changes of other fields are kept; one that was made for an older version is refused if it says so."""
    async with Settings(Shop, PATH, cell=cell) as shop:
        await asyncio.gather(shop.change({"discount": 5}), shop.change({"banner": "hello"}))
        now = await shop.editor.read()
        assert (now.version, now.values) == (2, {"discount": 5, "banner": "hello"})
        with pytest.raises(SettingsChanged, match="has changed from version 1"):
            await shop.editor.change({"discount": 7}, seen=1)
        back = await shop.editor.back_to(1, why="too early")
        assert (back.version, len(back.values)) == (3, 1)
        await shop.change({}, reset=("discount", "banner"))
        assert (await shop.editor.read()).values == {}
        with pytest.raises(NotApplied, match="no version 77"):
            await shop.editor.back_to(77)


async def test_without_the_cell_a_program_starts_from_its_file(cell, tmp_path, monkeypatch):
    """With `keep`; without a file the error comes in time, and names what helps."""
    kept = tmp_path / "shop.json"
    async with Settings(Shop, PATH, cell=cell, keep=kept) as shop:
        await shop.change({"discount": 10})
    nowhere = "127.0.0.1:1"
    async with Settings(Shop, PATH, cell=nowhere, keep=kept, timeout=0.3) as shop:
        assert (shop.now.discount, shop.version) == (10, 1)
        with pytest.raises(LocalProtocolError, match="not connected"):
            shop.editor  # noqa: B018 -- the property raises
    kept.write_bytes(b"")  # as after a power failure
    for file in (None, kept):
        with pytest.raises(synod.Unavailable, match="keep=FILE"):
            async with Settings(Shop, PATH, cell=nowhere, keep=file, timeout=0.3):
                pass


async def test_the_first_values_from_the_cell_are_reported_as_a_change(cell, tmp_path, monkeypatch):
    """A program that started from its file is told of it."""
    kept, told = tmp_path / "shop.json", []
    kept.write_text('{"version": 1, "values": {"discount": 10}}')
    await put_new(cell, {"discount": 20})
    start, away = CellHandle.start, asyncio.Event()

    async def late(self):
        await away.wait()
        return await start(self)

    monkeypatch.setattr(CellHandle, "start", late)
    async with Settings(Shop, PATH, cell=cell, keep=kept, timeout=0.05, on_change=told.append) as shop:
        assert shop.now.discount == 10
        away.set()
        await wait_until(lambda: shop.now.discount == 20)
        assert [now.discount for now in told] == [20]


async def test_a_cell_that_has_lost_its_data_sets_nothing_back(cell, tmp_path, monkeypatch, caplog):
    """A program that started from its file keeps those values, as one does that was running."""
    kept = tmp_path / "shop.json"
    kept.write_text('{"version": 18, "values": {"discount": 10}}')
    start, away = CellHandle.start, asyncio.Event()

    async def late(self):
        await away.wait()
        return await start(self)

    monkeypatch.setattr(CellHandle, "start", late)
    async with Settings(Shop, PATH, cell=cell, keep=kept, timeout=0.05) as shop:
        away.set()
        await wait_until(lambda: "was deleted or emptied" in caplog.text)
        assert (shop.now.discount, shop.version) == (10, 18)


class Level(Enum):
    LOW = "low"
    HIGH = "high"


class Limit(BaseModel):
    per_s: int = 5
    pause: timedelta = timedelta(0)


class Newer(Shop):
    """The class of the next build, with fields that the present one does not know."""

    cap: int = Field(10, ge=1)
    level: Level = Level.LOW
    limit: Limit = Limit()


@pytest.mark.parametrize("first", [Shop, Newer])
async def test_while_builds_differ_the_one_that_knows_a_field_tries_it(cell, first, monkeypatch):
    """Else a wrong value of a new field would be published, and the new instances would take no further change."""
    monkeypatch.setattr(
        "synod.framework.settings._trials.TURN_S", 60.0
    )  # no other instance answers for one that is slow
    monkeypatch.setattr("synod.framework.settings._trials.ANSWER_S", 60.0)
    second = Newer if first is Shop else Shop
    async with Settings(first, PATH, cell=cell), Settings(second, PATH, cell=cell), cell.connect() as client:
        with pytest.raises(UserError, match="cap: Input should be greater"):
            await try_elsewhere(client, PATH, Version(1, {"cap": 0}))
        with pytest.raises(UserError, match="discount: Input should be less"):
            await try_elsewhere(client, PATH, Version(1, {"discount": 60}))
        assert (await try_elsewhere(client, PATH, Version(1, {"cap": 2}))).unknown == ()
        assert (await try_elsewhere(client, PATH, Version(1, {"cap": 2, "else": 1}))).unknown == ("else",)


class Stricter(Newer):
    discount: float = Field(0, ge=0, le=20)


async def test_each_kind_answers_itself(cell, monkeypatch):
    """The second process is asked while it still waits to answer the first question. No other kind may answer in its place."""
    monkeypatch.setattr("synod.framework.settings._trials.TURN_S", 60)
    async with Settings(Shop, PATH, cell=cell), Settings(Stricter, PATH, cell=cell), cell.connect() as client:
        await client.create(f"{PATH}/trials/0-open", b'{"asked": "one that hangs"}', makepath=True)
        with pytest.raises(UserError, match="less than or equal to 20"):
            await try_elsewhere(client, PATH, Version(1, {"discount": 30}))


async def test_values_of_the_class_can_be_given_back(cell):
    """Its enums, dates and models are stored as JSON, and come back as they were."""
    async with Settings(Newer, PATH, cell=cell) as settings:
        wanted = {"level": Level.HIGH, "limit": Limit(per_s=7, pause=timedelta(minutes=1))}
        await settings.change(wanted)
        assert {"level": settings.now.level, "limit": settings.now.limit} == wanted
        with pytest.raises(synod.SynodError, match="Nothing was published"):
            await settings.change({"limit": object()})


def test_a_program_without_asyncio_follows_them_as_well(cell):
    """`with`, and a dataclass with plain fields."""
    with Settings(Plain, PATH, cell=cell) as plain:
        assert plain.now == Plain()
        cell.ensure_path(PATH)
        cell.set(PATH, b'{"version": 1, "values": {"limit": 20, "names": ["a"], "later": 1}}')
        asyncio.run(wait_until(lambda: plain.version == 1))
        assert plain.now == Plain(20, ["a"])
    assert plain.now.limit == 20, "the last values stay after the end"


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"limit": "20"}, 'limit = "20" is not of type int'),
        ({"limit": True}, "limit = true is not of type int"),
        ({"names": [1]}, "names"),
        ({"limit": -1}, "limit is below 0"),
    ],
)
async def test_a_dataclass_is_checked_too(cell, values, sentence):
    """By the types of its fields, and by its own `__post_init__`."""
    async with Settings(Plain, PATH, cell=cell) as plain:
        with pytest.raises(UserError, match=sentence):
            await plain.change(values)


def test_classes_that_cannot_be_used_are_refused_at_once():
    """Neither model nor dataclass, or a dataclass with fields that need pydantic."""

    @dataclass
    class Odd:
        when: logging.Logger | None = None

    for wrong, sentence in ((dict, "pydantic model or a dataclass"), (Odd, "use a pydantic model")):
        with pytest.raises(UserError, match=sentence):
            Settings(wrong, PATH)

    class Inside(BaseModel):
        first: int = Field(0, validation_alias=AliasPath("all", 0))

    async def hear(now: Shop) -> None: ...

    with pytest.raises(UserError, match="AliasPath"):
        Settings(Inside, PATH)
    with pytest.raises(UserError, match="is never awaited"):
        Settings(Shop, PATH, on_change=hear)
    with pytest.raises(LocalProtocolError, match="were not started"):
        Settings(Shop, PATH).now  # noqa: B018 -- the property raises


async def test_a_running_instance_tries_what_a_command_proposes(cell):
    """`synod settings` has no class to check values with, so one of the instances does."""

    def typed(*words: str) -> tuple[int, str, str]:
        done = synod_command("settings", *words, cell=cell.hosts)
        return done.returncode, done.stdout, done.stderr

    code, _, said = await asyncio.to_thread(typed, "set", PATH, "discount=10")
    assert code == 0
    assert said.startswith("synod: no instance is running, so the values were not validated.")
    assert f"the path ({PATH}) and the chroot (none)" in said
    async with Settings(Shop, PATH, cell=cell) as shop:
        code, printed, said = await asyncio.to_thread(typed, "set", PATH, "discount=60")
        assert (code, printed) == (2, "")
        assert "Shop rejected the values: discount: Input should be less than or equal to 50" in said
        code, printed, said = await asyncio.to_thread(
            typed, "set", PATH, "discount=20", "banner=Hello", "--why", "sale"
        )
        assert (code, said) == (0, "")
        assert printed.splitlines()[1:] == ['  banner = "Hello"', "  discount = 20"]
        await wait_until(lambda: shop.version == 2)
        assert (shop.now.discount, shop.now.banner) == (20, "Hello")
        _, _, said = await asyncio.to_thread(typed, "set", PATH, "discuont=5", "--force")
        assert "does not know discuont; only a different version" in said
        assert (await asyncio.to_thread(typed, "back", PATH, "1"))[0] == 0
        assert (await asyncio.to_thread(typed, "back", PATH, "77"))[0] == 1, "the cell is there, the version is not"
        await wait_until(lambda: shop.now.discount == 10)
        _, printed, _ = await asyncio.to_thread(typed, "history", PATH, "--json")
        assert [version["why"] for version in json.loads(printed)["versions"]] == [
            "back to version 1",
            "",
            "sale",
            "",
        ]


@pytest.mark.parametrize("steps", range(6))
async def test_settings_stop_while_the_cell_refuses_their_entry(cell, monkeypatch, steps):
    """The refusal is retried, unless a stop arrives at the same moment."""
    refused = asyncio.Event()

    async def refuse(*_):
        refused.set()
        raise NoAuth(PATH)

    monkeypatch.setattr(_trials, "store_fields", refuse)
    async with synod.connect(cell.hosts) as client:
        serving = asyncio.create_task(_trials.SettingsInstance(client, PATH, Model(Shop).shape, print).serve())
        await refused.wait()
        assert await cancel_after(serving, steps)


async def test_only_a_refusal_advises_other_rights(cell, monkeypatch, caplog):
    """Each kind of failure is logged once, so a lost connection does not hide a later refusal."""
    errors = [ConnectionLoss(PATH), NoAuth(PATH), NoAuth(PATH)]
    recovered = asyncio.Event()

    async def fail(*_):
        if errors:
            raise errors.pop(0)
        recovered.set()

    monkeypatch.setattr(_trials, "store_fields", fail)
    monkeypatch.setattr(_trials, "PAUSE_S_MAX", 0)
    async with Settings(Shop, PATH, cell=cell):
        await recovered.wait()
    warnings = [message for message in caplog.messages if "cannot validate" in message]
    assert ["Allow it to create znodes" in message for message in warnings] == [False, True]
