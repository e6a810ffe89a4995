"""What jobs, settings and rate limits keep in the cell."""

import asyncio
import inspect
import json
from dataclasses import dataclass, field

import pydantic

import synod
from _waiting import wait_until
from stored.sample import FOREVER_S, Kind

SETTINGS = "/settings/shop"
MAILER = "/settings/mailer"
LIMIT = "/limits/exports"


def printed(sample, *words):
    return json.loads(sample.synod(*words, "--cell", sample.cell, "--json").stdout)


def part_of(found, known):
    """Return a JSON value without the keys that a release did not print yet."""
    if isinstance(found, dict) and isinstance(known, dict):
        return {key: part_of(found[key], known[key]) for key in known}
    if isinstance(found, list) and isinstance(known, list):
        return [part_of(*pair) for pair in zip(found, known, strict=True)]
    return found


def same_output(sample, name, output):
    sample.same(name, output if sample.is_writing else part_of(output, sample.recorded(name)))


class Jobs(Kind):
    """A job that is done for one revision, and a scheduled job with a failed and a successful run. Since 0.3.0, it is paused."""

    since = "0.2.0"

    @staticmethod
    async def has_migrated(sample, revision):
        runs = []
        job = synod.once(revision=revision, name="migrate")(lambda: runs.append(revision))
        async with synod.Jobs("shop", job, cell=sample.cell):
            return bool(runs)

    @staticmethod
    def same_records(sample):
        jobs = printed(sample, "jobs")["jobs"]
        depends_on_the_time = ("next", "condition", "missed")
        same_output(sample, "jobs", [{key: job[key] for key in job if key not in depends_on_the_time} for job in jobs])

    async def write(self, sample):
        runs = []

        @synod.every(1, name="sweep")
        async def sweep():
            runs.append(1)
            if len(runs) == 1:
                raise ValueError("the first run fails")

        assert await self.has_migrated(sample, "1.4.0")
        async with synod.Jobs("shop", sweep, cell=sample.cell):
            await wait_until(lambda: len(runs) >= 2)
            if sample.is_since("0.3.0"):
                await asyncio.to_thread(printed, sample, "jobs", "pause", "sweep", "--why", "an upgrade")
        self.same_records(sample)

    async def check(self, sample):
        self.same_records(sample)
        [sweep] = [job for job in printed(sample, "jobs")["jobs"] if job["name"] == "sweep"]
        assert [run["outcome"] for run in sweep["history"]][-2:] == ["done", "failed"], sweep
        assert not await self.has_migrated(sample, "1.4.0")
        assert await self.has_migrated(sample, "1.5.0")


@dataclass(frozen=True)
class Shop:
    discount: int = 0
    banner: str = ""
    stock: dict[str, int] = field(default_factory=lambda: {"tea": 1, "coffee": 2})


class Settings(Kind):
    """Two versions of settings, with their history. Since 0.3.0, a third version changes one value within a field."""

    since = "0.2.0"

    async def write(self, sample):
        async with synod.connect(sample.cell) as cell, synod.Settings(Shop, SETTINGS, cell=cell) as settings:
            await settings.change({"discount": 10})
            await settings.change({"banner": "café"})
            if sample.is_since("0.3.0"):
                await asyncio.to_thread(
                    printed, sample, "settings", "set", SETTINGS, "stock.tea=5", "--why", "a delivery"
                )
        same_output(sample, "history", printed(sample, "settings", "history", SETTINGS))

    async def check(self, sample):
        same_output(sample, "history", printed(sample, "settings", "history", SETTINGS))
        version, tea = (3, 5) if sample.is_since("0.3.0") else (2, 1)
        if sample.is_since("0.3.0"):  # the stored description of the class knows the names
            refusal = sample.synod("settings", "set", SETTINGS, "discuont=1", code=None)
            assert (refusal.returncode != 0, "discount" in refusal.stderr) == (True, True), refusal
        async with synod.connect(sample.cell) as cell, synod.Settings(Shop, SETTINGS, cell=cell) as settings:
            assert (settings.version, settings.now) == (version, Shop(10, "café", {"tea": tea, "coffee": 2}))
            await settings.change({"discount": 20})
            assert (settings.version, settings.now) == (version + 1, Shop(20, "café", {"tea": tea, "coffee": 2}))


class Mailer(pydantic.BaseModel, frozen=True):
    sender: str = ""


class MailerWithToken(Mailer, frozen=True):
    token: str = ""


class MailerWithSecrets(Mailer, frozen=True):
    token: pydantic.SecretStr | None = None
    password: pydantic.SecretStr | None = None


class PlainFields(Kind):
    """Only `plain` says that a class has read the token, which must stay, and that none has read the password."""

    since = "0.12.0"

    async def write(self, sample):
        printed(sample, "settings", "set", MAILER, "token=first-secret", "password=second-secret", "--force")
        for model in (MailerWithToken, Mailer):
            async with synod.connect(sample.cell) as cell, synod.Settings(model, MAILER, cell=cell):
                await wait_until(lambda: cell.children(f"{MAILER}/instances"), "the instance's entry")

    async def check(self, sample):
        async def stored_secrets():
            data, _ = await cell.get(MAILER)
            return [secret for secret in ("first-secret", "second-secret") if secret.encode() in data]

        async def is_erased():
            return "second-secret" not in await stored_secrets()

        async with synod.connect(sample.cell) as cell:
            assert await stored_secrets() == ["first-secret", "second-secret"]
            async with synod.Settings(MailerWithSecrets, MAILER, cell=cell):
                await wait_until(is_erased, "the erasure of the password")
            assert await stored_secrets() == ["first-secret"]


class Limit(Kind):
    """A ledger with one of three permits left. It has `terms` since 0.3.0, and `lending` since 0.11.0."""

    since = "0.2.0"

    @staticmethod
    async def take_two(sample):
        async with synod.connect(sample.cell) as cell:
            limit = cell.limit(LIMIT, rate=1 / FOREVER_S, burst=3)
            return [await limit.take(timeout=timeout) for timeout in (20, 20 if sample.is_writing else 1)]

    async def write(self, sample):
        assert await self.take_two(sample) == [True, True]

    async def check(self, sample):
        limits = inspect.getmodule(synod.Limit)  # its path differs between releases
        async with synod.connect(sample.cell) as cell:
            data, _ = await cell.get(LIMIT)
        stored = json.loads(data)
        assert ("terms" in stored, "lending" in stored) == (sample.is_since("0.3.0"), sample.is_since("0.11.0"))
        assert part_of(json.loads(limits.Ledger.decode(data).encode()), stored) == stored
        assert await self.take_two(sample) == [True, False]
