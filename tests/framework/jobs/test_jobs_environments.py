"""Two values of `SYNOD_ENV` never share a job's record, and a chroot keeps them apart."""

import itertools
import os

import pytest

import synod
from client.client_systems import wait_until
from synod.client import WrongEnvironment
from synod.client._internal import check_environment
from synod.formats.jobs import JobRecord

_numbers = itertools.count(1)


@pytest.fixture
def app(monkeypatch):
    """A name that no other test uses, in a process without an environment."""
    monkeypatch.delenv("SYNOD_ENV", raising=False)
    monkeypatch.delenv("SYNOD_ENV_GROUP", raising=False)
    return f"environments-{os.getpid()}-{next(_numbers)}"


def migration(done, revision="1"):
    return synod.once(revision=revision, name="job")(lambda: done.append(revision))


@pytest.mark.parametrize("production", ["production", ""])
@pytest.mark.parametrize(
    "mark", [synod.once(revision="1", name="job"), synod.cron("0 3 1 1 *", name="job"), synod.leader(name="job")]
)
async def test_a_second_environment_does_not_start(hosts, client, app, monkeypatch, mark, production):
    """For every kind of job, and also if production sets no variable. The refused process changes nothing."""
    job, new = mark(lambda: None), synod.cron("0 3 1 1 *", name="new")(lambda: None)

    async def is_owned():
        return await client.exists(f"/jobs/{app}/job") and b"staging" in (await client.get(f"/jobs/{app}/job"))[0]

    monkeypatch.setenv("SYNOD_ENV", "staging")
    async with synod.Jobs(app, job, cell=hosts):
        await wait_until(is_owned, "the record")
    monkeypatch.setenv("SYNOD_ENV", production)
    with pytest.raises(WrongEnvironment, match=r"SYNOD_ENV=staging.*chroot"):
        await synod.Jobs(app, new, job, cell=hosts).__aenter__()
    assert await client.exists(f"/jobs/{app}/new") is None


async def test_environments_with_a_chroot_each_migrate(hosts, app):
    """The cure that the error names works."""
    done = []
    for environment in ("staging", "production", "production"):
        async with synod.Jobs(app, migration(done), cell=f"{hosts}/{app}-{environment}", environment=environment):
            pass
    assert done == ["1", "1"]


async def test_a_canary_shares_the_jobs_of_its_group(hosts, app, monkeypatch):
    """It has settings of its own, but must not run production's migration again."""
    done = []
    async with synod.Jobs(app, migration(done), cell=hosts, environment="production"):
        pass
    monkeypatch.setenv("SYNOD_ENV", "canary")
    monkeypatch.setenv("SYNOD_ENV_GROUP", "production")
    async with synod.Jobs(app, migration(done), cell=hosts):
        assert done == ["1"]


async def test_records_without_an_owner_still_count(client, app, monkeypatch):
    """After an upgrade no migration runs again, and the first environment that uses the record owns it."""
    path = f"/jobs/{app}/job"
    await client.create(path, b'{"due":1.0,"state":"done","starts":1,"revision":"1","revisions":["1"]}', makepath=True)
    monkeypatch.setenv("SYNOD_ENV", "production")
    assert await client.claim(path, revision="1") is None
    assert JobRecord.decode((await client.get(path))[0], path).environment == "production"
    monkeypatch.setenv("SYNOD_ENV", "staging")
    with pytest.raises(WrongEnvironment):
        await client.claim(path, revision="2")


async def test_a_directory_belongs_to_its_first_environment(client, app, monkeypatch):
    """Until an operator deletes the znode that the error names."""
    await check_environment(client, f"/shards/{app}", "the service")
    await check_environment(client, f"/shards/{app}", "the service")
    monkeypatch.setenv("SYNOD_ENV", "staging")
    with pytest.raises(WrongEnvironment, match=f"without SYNOD_ENV.*synod rm /shards/{app}/.environment"):
        await check_environment(client, f"/shards/{app}", "the service")
    await client.delete(f"/shards/{app}/.environment")
    await check_environment(client, f"/shards/{app}", "the service")
