"""Registration and discovery: an entry exists while its instance lives, and clients' views follow the entries."""

import asyncio

import pytest

import synod
from client.client_systems import expire, left_in, wait_for_children, wait_until
from framework.service.service_world import client_of
from synod.balance import Endpoint
from synod.base import BadArguments, UserError
from synod.client import Unavailable, connect
from synod.framework.http.registry import service_path
from synod.service import Discovery, Registration


def names(discovery: Discovery) -> list[str]:
    return [endpoint.name for endpoint in discovery.view]


async def test_a_view_follows_instances_that_register_drain_and_leave(hosts, unique):
    """With a cell and with ZooKeeper, clients see address, weight and zone, a drain, and the end of the instance."""
    async with client_of(hosts) as cell, client_of(hosts) as other, Discovery(other, unique) as discovery:
        assert discovery.view.endpoints == ()
        async with Registration(cell, unique, "http://10.0.0.7:80", weight=30, zone="a") as one:
            await wait_until(lambda: discovery.view.endpoints, "the first instance")
            assert discovery.view.endpoints == (Endpoint("10.0.0.7%3A80", "http://10.0.0.7:80", 30, "a"),)
            async with Registration(cell, unique, "http://10.0.0.8:80", instance="b"):
                await wait_until(lambda: len(discovery.view) == 2, "the second instance")
                await one.drain()
                await wait_until(lambda: discovery.view.endpoints[0].weight == 0, "the drain")
            await wait_until(lambda: names(discovery) == ["10.0.0.7%3A80"], "the second instance's end")
        await wait_until(lambda: not names(discovery), "the end")


async def test_a_drain_ends_with_its_registration(cell, unique):
    """An instance that drains, closes and registers again would otherwise never get a request."""
    registration = Registration(cell, unique, "http://10.0.0.7:80", weight=30)
    async with registration:
        await registration.set_weight(40)
        await registration.drain()
    async with registration, Discovery(cell, unique) as discovery:
        assert [endpoint.weight for endpoint in discovery.view] == [40]


async def test_the_value_of_a_service_stays_when_an_instance_leaves(cell, unique):
    await cell.create(service_path(unique), b"owner=shop", makepath=True)
    async with Registration(cell, unique, "http://10.0.0.7:80"):
        pass
    assert (await cell.get(service_path(unique)))[0] == b"owner=shop"
    assert await cell.children(service_path(unique)) == []


async def test_a_report_goes_after_a_close_without_a_connection():
    """The page would count the caller as long as its session lives."""
    async with synod.local() as local, local.connect() as page, local.connect() as caller:
        await page.create("/callers/shop", b'{"share":1}', makepath=True)
        async with Discovery(caller, "shop", statistics=list):
            await wait_for_children(page, "/callers/shop", 1)
            local.cut(caller.session_id, seconds=0.5)
            await wait_until(lambda: caller.state != "connected", "the cut")
        await wait_for_children(page, "/callers/shop", 0)


async def test_on_view_may_be_a_coroutine_function(cell, unique):
    """As each other callback of a client may."""
    views = asyncio.Queue()
    async with Registration(cell, unique, "http://10.0.0.7:80"), Discovery(cell, unique, views.put):
        assert len(await asyncio.wait_for(views.get(), 30)) == 1


async def test_the_entry_goes_with_the_instance(hosts, unique):
    """The entry of an instance that crashes is deleted at the end of its session."""
    async with client_of(hosts) as other, Discovery(other, unique) as discovery:
        cell = client_of(hosts)
        started = await cell.__aenter__()
        registration = Registration(started, unique, "http://10.0.0.7:80")
        await registration.start()
        await wait_until(lambda: names(discovery), "the instance")
        await cell.__aexit__(None, None, None)
        await wait_until(lambda: not names(discovery), "its end")
        await registration.close()


async def test_an_instance_registers_again_after_its_session_expired(hosts, unique):
    """The entry is created again with the same weight, and belongs to the new session."""
    async with client_of(hosts) as cell, Registration(cell, unique, "http://10.0.0.7:80") as registration:
        await registration.set_weight(7)
        old = cell.session_id
        await expire(cell, hosts)

        async def entry_is_back():
            stat = await cell.exists(f"{service_path(unique)}/10.0.0.7%3A80")
            return stat is not None and stat.ephemeral_owner == cell.session_id

        await wait_until(entry_is_back, "the entry")
        assert cell.session_id != old
        value, _ = await cell.get(f"{service_path(unique)}/10.0.0.7%3A80")
        assert b'"weight":7' in value


async def test_a_restarted_instance_replaces_the_entry_of_its_old_session(cell, local_hosts, unique):
    """After a crash the old session still exists. The new process owns the entry at once, and the old one yields."""
    async with client_of(local_hosts) as ghost:
        old = Registration(ghost, unique, "http://10.0.0.7:80")
        await old.start()
        async with Registration(cell, unique, "http://10.0.0.7:80", weight=5):
            stat = await cell.exists(f"{service_path(unique)}/10.0.0.7%3A80")
            assert stat.ephemeral_owner == cell.session_id
            await wait_until(lambda: old.yielded, "the old one to yield")
            await old.close()
            assert await cell.exists(f"{service_path(unique)}/10.0.0.7%3A80") == stat


async def test_a_restart_while_the_old_process_drains(hosts, unique):
    """Both processes change the entry at the same time. In the end it is that of the new one, with its weight."""
    async with client_of(hosts) as old_cell, client_of(hosts) as new_cell:
        for turn in range(10):
            service = f"{unique}-{turn}"
            old = Registration(old_cell, service, "http://10.0.0.7:80")
            new = Registration(new_cell, service, "http://10.0.0.7:80", weight=70)
            await old.start()

            async def stop(old=old):
                await old.drain()
                await old.close()

            await asyncio.gather(new.start(), stop())
            async with Discovery(new_cell, service) as discovery:
                assert [endpoint.weight for endpoint in discovery.view] == [70]
            assert not new.yielded
            await new.close()


async def test_one_session_may_register_an_instance_again(cell, unique):
    """An entry belongs to a registration, not to the session: the end of the first one leaves the entry of the second."""
    first, second = (Registration(cell, unique, "http://10.0.0.7:80", weight=weight) for weight in (1, 2))
    await first.start()
    await second.start()
    await first.set_weight(3)
    await first.close()
    assert first.yielded
    value, _ = await cell.get(f"{service_path(unique)}/10.0.0.7%3A80")
    assert b'"weight":2' in value
    await second.close()
    await second.start()
    assert (await cell.exists(f"{service_path(unique)}/10.0.0.7%3A80")).ephemeral_owner == cell.session_id
    await second.close()
    assert await left_in(cell, service_path(unique)) == []


async def test_closing_after_the_client_is_no_error(hosts, unique, caplog):
    """The end of the session has deleted the entry, so that every later call of the registration does nothing."""
    async with client_of(hosts) as cell:
        registration = Registration(cell, unique, "http://10.0.0.7:80")
        await registration.start()
    await registration.drain()
    await registration.close()
    assert caplog.records == []


async def test_starting_a_registration_whose_client_was_closed_raises(hosts, unique):
    """The entry was deleted with the session: to return would mean that it exists."""
    async with client_of(hosts) as cell:
        registration = Registration(cell, unique, "http://10.0.0.1:80")
        await registration.start()
    for call in (registration.set_weight(50), registration.start()):
        with pytest.raises(Unavailable, match=r"was closed.* is not registered"):
            await call
    await registration.close()


async def test_a_client_that_was_not_started_is_refused(unique):
    """Without this error, the registration would wait for the client in the background."""
    registration = Registration(connect("127.0.0.1:1"), unique, "http://10.0.0.7:80")
    with pytest.raises(UserError, match="not started"):
        await registration.start()
    await registration.close()
    assert len(asyncio.all_tasks()) == 1


async def test_a_second_address_under_one_name_is_refused(cell, local_hosts, unique):
    """A living instance with another address keeps its entry."""
    async with client_of(local_hosts) as other, Registration(other, unique, "http://10.0.0.7:80", instance="x"):
        registration = Registration(cell, unique, "http://10.0.0.8:80", instance="x")
        with pytest.raises(UserError, match=r"registered for http://10\.0\.0\.7:80"):
            await registration.start()


async def test_an_invalid_entry_hides_no_other(cell, unique, caplog):
    """An entry of another program below /services is ignored, and logged once."""
    values = [b"", b"[]", b"{}", b"\xff", b"null", b"1", b"[" * 100_000, b'{"address":' * 50_000]
    weights = ["-1", "Infinity", "-Infinity", "NaN", "1e999", "9" * 5000, "[]", "null", '"many"', "[" * 100_000]
    values += [b'{"address": "http://x", "weight": %s}' % weight.encode() for weight in weights]
    values.append(b'{"address": "http://\\ud800"}')
    async with Discovery(cell, unique) as discovery:
        for number, value in enumerate(values):
            await cell.create(f"{service_path(unique)}/bad{number}", value, makepath=True)
        async with Registration(cell, unique, "http://10.0.0.7:80"):
            await wait_until(lambda: len(discovery.view) == 1, "the good one")
    said = [record.getMessage() for record in caplog.records if "not a valid registry entry" in record.getMessage()]
    assert len(said) == len(set(said)) == len(values)


async def test_an_invalid_entry_is_replaced(cell, unique):
    """An entry that another program left under the instance's name does not prevent the registration."""
    for number, value in enumerate([b"[" * 100_000, b'{"weight": Infinity}', b"null"]):
        name = f"http://10.0.0.{number}:80"
        registration = Registration(cell, unique, name, instance=f"i{number}")
        await cell.create(f"{service_path(unique)}/i{number}", value, makepath=True)
        async with registration:
            assert name.encode() in (await cell.get(f"{service_path(unique)}/i{number}"))[0]


@pytest.mark.parametrize("name", ["", ".", "a/b", "..", "x\n"])
def test_names_of_services_are_checked(name):
    """A service's name is one component of a path."""
    with pytest.raises(UserError, match="not valid as the name of a service"):
        service_path(name)


@pytest.mark.parametrize("name", ["", "..", "a/b", "my service", "a:80", "a?b", "a#b", "x@y", "a%20b", 5], ids=repr)
async def test_a_name_that_no_url_can_contain_is_not_registered(cell, name):
    """Clients use the name as the host of a URL."""
    with pytest.raises(UserError, match="not valid as the name of a service"):
        Registration(cell, name, "http://10.0.0.7:80")


NO_ADDRESSES = [
    "",
    "x",
    "127.0.0.1:9001",
    "ftp://x",
    "http://",
    "http://:80",
    "http://a:b",
    "http://[",
    "http://a b",
    "http://0.0.0.0:8000",
    "http://[::]:8000",
    None,
]


@pytest.mark.parametrize("address", NO_ADDRESSES, ids=repr)
async def test_an_invalid_address_is_not_registered(cell, unique, address):
    """This includes addresses that a DistributedSystem refuses as nodes, and incomplete URLs."""
    with pytest.raises(UserError, match=r"not the address of an instance|clients cannot connect to it"):
        Registration(cell, unique, address)


@pytest.mark.parametrize("weight", [-1, 0.5, "1", None])
async def test_a_weight_is_a_whole_number(cell, unique, weight):
    """Other weights are refused by the constructor and by `set_weight`."""
    with pytest.raises(BadArguments, match="an integer between 0"):
        Registration(cell, unique, "http://10.0.0.7:80", weight=weight)
    with pytest.raises(BadArguments, match="an integer between 0"):
        await Registration(cell, unique, "http://10.0.0.7:80").set_weight(weight)
