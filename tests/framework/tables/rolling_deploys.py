"""Deploys releases of a service with wallets under writes, and audits the records against the acknowledged writes.

A release is code as in the guide to changing a model: a class `Wallet`, and the functions `new_wallet` and `deposit`.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal

import fastapi
import pytest

import synod

IMPORTS = """
from decimal import Decimal
from typing import Annotated
from uuid import UUID, uuid4
from pydantic import AfterValidator, AliasChoices, BaseModel, Field
"""
BUSY = (1, 2)
"""The wallets that every instance writes. Most others are never changed, so only a migration converts them."""


@dataclass(frozen=True)
class Release:
    """
    Attributes:
        reads: the field from which the release takes the amount in a wallet. It has an index.
        ignores: fields that the release has, but does not read.
    """

    code: str
    reads: str = "credits"
    ignores: tuple[str, ...] = ()
    is_unique: bool = True


class LostWrite(AssertionError):
    """A record differs from what was acknowledged."""


class WrongQuery(AssertionError):
    """A query disagrees with what the records show."""


class Duplicate(AssertionError):
    """Two records show the same unique value."""


class Instance:
    """A release as a service of this process. Its transactions return what they have saved."""

    def __init__(self, release, options):
        self.release, self.names = release, {"__name__": "wallets"}
        exec(compile(IMPORTS + release.code, "wallets.py", "exec", dont_inherit=True), self.names)
        model = self.names["Wallet"]
        self.fields = [name for name in model.model_fields if name not in release.ignores]
        self.app = app = synod.Service("bank", fastapi.FastAPI(), **options)
        unique = ["email"] if release.is_unique and "email" in model.model_fields else []
        self.wallets = self.names["wallets"] = app.table("/wallets/{id}", model, index=[release.reads], unique=unique)

        @app.transaction
        async def add(number, email):
            return self.shown(await self.wallets.add(self.names["new_wallet"](number, email)))

        @app.transaction
        async def deposit(number, amount):
            wallet = await self.wallets.get(number)
            self.names["deposit"](wallet, amount)
            return self.shown(wallet)

        self.add, self.deposit = add, deposit

    def shown(self, wallet):
        return {name: getattr(wallet, name) for name in self.fields}


class Fleet:
    """The running instances, their writers, and a ledger of what they have acknowledged.

    Attributes:
        unsettled: fields for which the recipe promises nothing about queries and duplicates until its next migration.
        repeats_emails: whether writers also try to add wallets with an address that is in use.
    """

    def __init__(self, options):
        self.unsettled, self.repeats_emails = set(), False
        self.serving = []
        self._options, self._started = options, contextlib.AsyncExitStack()
        self._ids = itertools.count(1)
        self._cents, self._deposits, self._constants = Counter(), Counter(), {}

    async def close(self):
        await self._started.aclose()

    async def start(self, release):
        """Start the first release, with some wallets."""
        self.serving = [await self._start(release)]
        for _ in range(4):
            await self.add(self.serving[0])

    async def _start(self, release):
        instance = Instance(release, self._options)
        instance.running = await self._started.enter_async_context(contextlib.AsyncExitStack())
        await instance.running.enter_async_context(instance.app)
        return instance

    async def deploy(self, release):
        """Replace the running release. Writers use the old one, then both, then the new one."""
        [old] = self.serving
        new = await self._under_writes(self._start(release))
        self.serving = [old, new]
        await self._under_writes(asyncio.sleep(0))
        for instance in new, old, new:  # whatever the writers' timing was, each release follows the other on one record
            await self.deposit(instance, BUSY[0])
        await self.audit()
        self.serving = [new]
        await self._under_writes(old.running.aclose())

    async def deploy_twice(self, release):
        """Deploy a release, roll it back, and deploy it again."""
        previous = self.serving[0].release
        for each in release, previous, release:
            await self.deploy(each)

    async def migrate(self, code, release=None):
        """Run a script under writes, with the model of the running release or of another one."""
        script = Instance(release or self.serving[0].release, self._options)
        async with script.app.connect():
            await self._under_writes(asyncio.to_thread(exec, code, script.names), rounds_max=100)

    async def _under_writes(self, step, rounds_max=2):
        """Await a step, while each serving instance adds a wallet and deposits into the busy ones."""
        step = asyncio.ensure_future(step)

        async def write(instance):
            await self.add(instance)
            if self.repeats_emails:
                with contextlib.suppress(synod.Taken):
                    await self.add(instance, self._constants[BUSY[0]]["email"])
            for _ in range(rounds_max):
                for number in BUSY:
                    await self.deposit(instance, number)
                if step.done():
                    return

        results = await asyncio.gather(step, *map(write, self.serving), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return results[0]

    async def add(self, instance, email=None):
        number = next(self._ids)
        self._note(await instance.add(number, email or f"User{number}@example.com"))
        return number

    async def deposit(self, instance, number):
        shown = await instance.deposit(number, 7)
        self._cents[number] += 7
        self._deposits[number] += "deposits" in shown
        self._note(shown)

    def _note(self, shown):
        """Remember the first acknowledged value of each field that no writer changes."""
        known = self._constants.setdefault(shown["id"], {})
        for name in ("email", "token", "currency"):
            if shown.get(name) is not None:
                known.setdefault(name, shown[name])

    def expect(self, number, **values):
        """Tell the ledger of a change that the test has made on purpose."""
        self._constants[number].update(values)

    async def audit(self):
        """Check the records, the queries and the unique values, as each running release shows them."""
        for instance in self.serving:
            records = [instance.shown(wallet) for wallet in await instance.wallets.find()]
            self._audit_records(instance, records)
            for name in set(instance.fields) - self.unsettled - {"id"}:
                await self._audit_queries(instance, records, name)
            is_unique = all(each.release.is_unique for each in self.serving)
            if is_unique and "email" in set(instance.fields) - self.unsettled:
                await self._audit_unique(instance, records)

    def _audit_records(self, instance, records):
        if sorted(record["id"] for record in records) != sorted(self._constants):
            raise LostWrite(f"the wallets are {records}, but {sorted(self._constants)} were added")
        for record in records:
            number, amount = record["id"], record[instance.release.reads]
            found = record | {"cents": amount * 100 if isinstance(amount, Decimal) else amount}
            expected = self._constants[number] | {"cents": self._cents[number], "deposits": self._deposits[number]}
            for name in expected.keys() & found.keys():
                if _essence(name, found[name]) != _essence(name, expected[name]):
                    raise LostWrite(
                        f"wallet {number} has the {name} {found[name]}, but {expected[name]} was acknowledged"
                    )

    async def _audit_queries(self, instance, records, name):
        """Search for the value of a busy record, and for the values of all records at once."""
        values = [record[name] for record in records]
        for filters, wanted in ({name: values[0]}, values[:1]), ({f"{name}__in": values}, values):
            found = [wallet.id for wallet in await instance.wallets.find(**filters)]
            if found != (expected := [record["id"] for record in records if record[name] in wanted]):
                raise WrongQuery(f"{filters} finds the wallets {found}, but {expected} show such a value")

    async def _audit_unique(self, instance, records):
        emails = Counter(record["email"] for record in records if record["email"] is not None)
        if repeated := [email for email, count in emails.items() if count > 1]:
            raise Duplicate(f"several wallets show {repeated}")
        with pytest.raises(synod.Taken):
            await self.add(instance, records[0]["email"])


def _essence(name, value):
    """Return a value without what the recipes change on purpose: the case of an address, its spaces, and a duplicate's mark."""
    return value.strip().lower().partition(".com")[0] if name == "email" and value else value
