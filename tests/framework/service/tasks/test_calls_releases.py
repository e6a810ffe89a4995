"""A release reports the pending calls that it cannot run, what `send` accepted arrives, and operators see no secrets."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import datetime as dt
import json
from dataclasses import dataclass, field
from typing import Literal

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model, field_validator

import synod
from _waiting import wait_until
from client.client_systems import PATIENCE_S
from framework.service.tasks.calls_world import LATER_S, World
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from synod.formats.state import CallFields, FunctionRecord, Layout, describe_call, shown_call
from synod.framework.service.tasks import _release_check
from synod.framework.service.tasks._call_codec import CallCodec
from synod.framework.state.admin import StateAdmin, drop_call
from synod.framework.state.commit import read_functions
from synod.tools.cli.state._call_changes import _change, _select
from synod.tools.cli.state._calls import show_calls

pytestmark = pytest.mark.usefixtures("synod_cell")

in_both_stores = pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)


class Terms(BaseModel):
    cents: int = 0


class Checked(Terms):
    @field_validator("cents")
    @classmethod
    def small(cls, cents):
        assert cents < 5
        return cents


class Whole(Terms):
    @field_validator("cents")
    @classmethod
    def whole(cls, cents):
        if cents % 100:
            raise ValueError("a part of a dollar is not supported")
        return cents


Renamed = create_model("Terms", amount=(int, 0))
Aliased = create_model("Terms", amount=(int, Field(0, alias="cents")))
Wider = create_model("Terms", cents=(int, 0), note=(str, ""))
Stricter = create_model("Terms", cents=(int, Field(0, lt=5)))
Longer = create_model("Terms", cents=(int, 0), note=(str, ...))


def first(lot: str, buyer: str, terms: list[Terms], tags: list[str]): ...
def lacks_parameter(lot: str, buyer: str, terms: list[Terms]): ...
def needs_parameter(lot: str, buyer: str, terms: list[Terms], tags: list[str], why: str): ...
def offers_parameter(lot: str, buyer: str, terms: list[Terms], tags: list[str], why: str = ""): ...


def retyped(**annotations):
    def close(lot, buyer, terms, tags): ...

    close.__annotations__ = first.__annotations__ | annotations
    return close


def release(function=first, *, name="close", key="/lots/{lot}", **options):
    world = World(**options)
    world.close = world.app.writes(key=key, name=name)(function)
    return world


async def send(world, *arguments):
    async def hook():
        world.close.send_after(LATER_S, *(arguments or ("1", "ann", [Terms(cents=7)], ["a"])))

    world.hooks["sender"] = hook
    await world.count("sender")


async def record_of(world):
    await world.app.cell.sync()
    return (await read_functions(world.app.cell, "calls"))[0]


async def wait_for_record(world, holds):
    async def is_recorded():
        return holds(await record_of(world))

    await wait_until(is_recorded, every_s=0.02)


async def leave_call(*, is_recorded=True, **options):
    world = release(**options)
    async with world.running():
        await send(world)
        if not is_recorded:  # as 0.4.0 leaves it
            await world.app.cell.delete(Layout("calls").functions)


async def reasons(world, caplog):
    caplog.clear()
    async with world.running():
        found = [misfit.reason for misfit in (await record_of(world)).misfits]
    assert [reason for reason in found if reason in caplog.text] == found
    assert ("cannot run pending calls" in caplog.text) == bool(found)
    return found


CHANGES = {
    "no function of that name": {"name": "settle"},
    "no parameter tags": {"function": lacks_parameter},
    "lack the argument why": {"function": needs_parameter},
    "no field 'cents'": {"function": retyped(terms=list[Renamed])},
    "note: Field required": {"function": retyped(terms=list[Longer])},
    "less than 5": {"function": retyped(terms=list[Stricter])},
    "Assertion failed": {"function": retyped(terms=list[Checked])},
    "buyer must be int": {"function": retyped(buyer=int)},
    "tags.0": {"function": retyped(tags=list[Literal["b"]])},
    "would run for /auctions/{}": {"key": "/auctions/{lot}"},
    "another key": {"key": "/lots/{buyer}"},
}


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("expected", CHANGES)
async def test_a_release_names_what_does_not_fit_until_it_is_rolled_back(expected, is_recorded, caplog):
    await leave_call(is_recorded=is_recorded)
    for _ in range(2):
        [reason] = await reasons(release(**CHANGES[expected]), caplog)
        assert expected in reason
    assert await reasons(release(), caplog) == []


@in_both_stores
async def test_a_compatible_release_reads_no_call(options, caplog, monkeypatch):
    await leave_call(**options)
    monkeypatch.setattr(_release_check, "all_calls", lambda *_, **__: searches.append(1))
    searches = []
    for function in (first, retyped(terms=list[Wider] | None)):
        assert await reasons(release(function, **options), caplog) == searches == []


async def test_a_change_that_the_pending_calls_survive_is_not_reported(caplog):
    await leave_call(is_recorded=False)
    for function in (offers_parameter, retyped(terms=list[Aliased]), retyped(tags=list[Literal["a"]])):
        assert await reasons(release(function), caplog) == []


@in_both_stores
async def test_a_call_sent_during_the_rollout_is_reported_until_it_is_dropped(options, monkeypatch):
    monkeypatch.setattr(_release_check, "RECHECK_S", 0.02)
    old, new = release(**options), release(name="settle", **options)
    async with contextlib.AsyncExitStack() as stack:
        async with old.running():
            await stack.enter_async_context(new.running())
            assert not (await record_of(new)).misfits
            call = old.outbox.new_call("/k/a", LATER_S, "close/1", {"lot": "1"})
            new.hooks["other"] = old.hooks["other"] = lambda: asyncio.sleep(0, new.count.send_after(LATER_S, "x"))
            await new.count("other")
            [placeholder] = await new.pending()
            await old.outbox.calls.replace(placeholder.name, call)
        await wait_for_record(new, lambda record: record.misfits)
        await drop_call(new.outbox.calls, call.id)
        await wait_for_record(new, lambda record: not record.misfits and not record.suspects)


@pytest.mark.parametrize("atomic", [False, True])
async def test_what_send_accepted_is_delivered_at_any_instance(atomic):
    keys = [f"{text}{n}" for text in ("ж", "a\n", "%41?#", " ../", "\0", "é" * 300) for n in range(3)] + ["..", "."]
    texts, seen = ["ж" * 30_000, "😀" * 15_000, "\ud800\0" * 5000], []

    def take(lot: str, text: str):
        seen.append((lot, text))

    worlds = [release(take, name="принять", max_body_bytes=100, atomic=atomic) for _ in range(2)]
    sent = [(key, texts[n % 3]) for n, key in enumerate(keys)]
    async with worlds[0].running(), worlds[1].running():
        worlds[1].hooks = worlds[0].hooks
        for arguments in sent:
            await send(worlds[0], *arguments)
        await worlds[0].app.run_calls(LATER_S)
    assert set(seen) == set(sent)


@dataclass
class Login:
    user: str
    word: SecretStr
    hint: str = field(default="HIDE", repr=False)


async def test_operators_see_arguments_without_secrets():
    def remind(lot: str, login: Login, plain: SecretStr, more: dict, at: dt.date): ...

    more = {"apiKey": "HIDE", "url": "https://u:HIDE@host/a?k=HIDE", "headers": [["Cookie", "HIDE"]], "n": 2}
    world = release(remind)
    async with world.running():
        await send(world, "1", Login("ann", SecretStr("HIDE")), "HIDE", more, dt.date(2030, 1, 2))
        document, text = await show_calls(StateAdmin(world.app.cell, "calls"))
        [call] = await world.pending()
    assert "HIDE" not in text + json.dumps(document)
    assert document["calls"][0]["arguments"]["login"] == {"user": "ann", "word": "***", "hint": "***"}
    assert 'at="2030-01-02"' in text
    unknown = shown_call(call.fields(), FunctionRecord()).arguments
    assert (unknown["login"]["word"], unknown["at"], unknown["more"]["n"]) == ("***", "2030-01-02", 2)


@pytest.mark.parametrize(("attempts", "said"), [(1, "was set aside"), (None, "will be retried")])
async def test_a_secret_argument_is_hidden_in_the_key_and_the_error_too(attempts, said, caplog):
    """That holds for the commands, the log, and the list from which the dashboard and the findings are made."""
    world = World()

    @world.app.writes(key="/lots/{lot}/{token}/{word}", attempts=attempts)
    def close(lot: str, token: str, word: SecretStr):
        raise ValueError(f"{synod.current_run().key} rejects {token!r}")

    world.close = close
    async with world.running():
        await send(world, "a/b", "HIDE/1", "HIDE 2")
        with pytest.raises(synod.SynodError):
            await world.app.run_calls(LATER_S)
        admin, [call] = StateAdmin(world.app.cell, "calls"), await world.pending()
        world.outbox.stop()
        listed = describe_call(*call, (await read_functions(world.app.cell, "calls"))[0])
        outputs = [await show_calls(admin)]
        for drops in (False, True):
            chosen = await _select([call.id], admin, only_failed=False)
            outputs.append(await _change(chosen.names, admin, drops=drops))
        assert await world.pending() == []
    lines = [line for line in caplog.messages if said in line]
    for output in (listed, lines, *(part for pair in outputs for part in pair)):
        assert "close/a%2Fb/***/***" in str(output)
        assert "HIDE" not in str(output)
    assert "/lots/a%2Fb/***/*** rejects '***'" in listed.error


@pytest.mark.parametrize(
    ("to", "arguments", "shown"),
    [
        ("f/7/1234", {"lot": 7, "pin": 1234}, "f/7/***"),
        ("f/a/b/c", {"secret": "b//c/", "lot": "a"}, "f/a/***/***"),
        ("f/a/b", {"path": "/a/b", "password": "other"}, "f/a/b"),
        ("f/https:%2F%2Fu:HIDE@host", {"url": "https://u:HIDE@host"}, "f/***"),
        ("f/1.5", {"price": "1.50"}, "f/1.5"),
    ],
)
def test_only_the_secret_parts_of_a_key_are_hidden(to, arguments, shown):
    assert shown_call(CallFields(to, arguments), FunctionRecord()).to == shown


def test_only_a_type_without_a_conversion_excuses_plain_arguments():
    class Opaque: ...

    arguments = {"lot": "1", "buyer": "ann", "terms": [{"cents": 7}], "tags": []}
    assert CallCodec(retyped(terms=Opaque)).mismatch(arguments, ["lot"]) is None
    assert "a part of a dollar" in CallCodec(retyped(terms=list[Whole])).mismatch(arguments, ["lot"])
