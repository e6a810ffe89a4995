"""A filter never compares a time without a time zone with times that have one, nor the reverse, except in UTC."""

# ruff: noqa: F401, F811, DTZ001, DTZ901 -- pytest collects the imported fixtures, and naive times are the subject

import datetime as dt
from typing import Annotated

import pytest
from pydantic import AfterValidator, AwareDatetime, NaiveDatetime, create_model

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell
from synod.framework.state import BadQuery

NAIVE = dt.datetime(2027, 1, 5, 12)
AWARE = NAIVE.replace(tzinfo=dt.UTC)
BERLIN = dt.timezone(dt.timedelta(hours=1))
IN_BERLIN = AWARE.astimezone(BERLIN)


class Rides:
    def __init__(self, options, kind):
        self.model = create_model("Ride", id=int, at=(kind | None, None), rider=(str, "ann"))
        self.app = synod.Service("rides", **options)
        self.table = self.app.table("/rides/{id}", self.model)
        self.view = self.app.view("/rides/{id:int}", self.model, index=["rider"] + ["at"] * (kind is not dt.time))

        @self.app.transaction
        async def add(*times, rider="ann"):
            first = await self.table.count()
            for number, time in enumerate(times, first):
                await self.table.add(self.model(id=number, at=time, rider=rider))

        @self.app.transaction
        async def count(**filters):
            return await self.table.count(**filters)

        self.add, self.count_in_transaction = add, count


@in_both
@pytest.mark.parametrize(
    ("kind", "stored", "other"),
    [(dt.datetime, AWARE, NAIVE), (dt.datetime, NAIVE, IN_BERLIN), (dt.time, AWARE.timetz(), NAIVE.time())],
)
async def test_a_filter_needs_the_kind_of_time_that_is_stored(options, kind, stored, other):
    async with (rides := Rides(options, kind)).app:
        table, view = rides.table, rides.view
        await rides.add(None)
        assert await table.count(at__gte=other) == 0
        await rides.add(stored)
        queries = [
            lambda time: table.count(at=time),
            lambda time: table.count(at__lte=time.isoformat()),
            lambda time: table.count(at__in=iter([stored, time]), rider__in=iter(["ann"])),
            lambda time: table.count(at__ne=time),
            lambda time: table.sum("id", at__gte=time),
            lambda time: table.count_by("rider", at__gte=time),
            lambda time: table.first(at__gte=time),
            lambda time: table.page(at__gte=time),
            lambda time: rides.count_in_transaction(at__gte=time),
        ]
        if kind is dt.datetime:
            queries += [lambda time: view.count(at=time), lambda time: view.find(at__gte=time)]
        for query in queries:
            with pytest.raises(BadQuery, match="time zone, but the values of at have"):
                await query(other)
            assert await query(stored)


@in_cell
@pytest.mark.parametrize(("kind", "right", "wrong"), [(AwareDatetime, AWARE, NAIVE), (NaiveDatetime, NAIVE, IN_BERLIN)])
async def test_a_declared_kind_needs_no_record(options, kind, right, wrong):
    async with (rides := Rides(options, kind)).app:
        for records in rides.table, rides.view:
            with pytest.raises(BadQuery, match="time zone"):
                await records.count(at__gte=wrong)
            for value in right, right.date(), "2027-01-05":
                assert await records.count(at__gte=value) == 0


@in_both
async def test_a_field_with_both_kinds_allows_both(options):
    async with (rides := Rides(options, dt.datetime)).app:
        await rides.add(dt.datetime(9999, 1, 1))
        await rides.add(AWARE, rider="bob")
        for records in rides.table, rides.view:
            assert await records.count(rider="ann", at__gte=IN_BERLIN) == 1
            assert await records.count(rider="bob", at__gte=NAIVE) == 1


@in_cell
async def test_a_field_of_dates_is_compared_with_either_kind(options):
    async with (rides := Rides(options, dt.date)).app:
        await rides.add(NAIVE.date())
        assert [await rides.table.count(at__lte=time) for time in (NAIVE, AWARE)] == [1, 1]


@in_cell
@pytest.mark.parametrize("zone", [dt.UTC, BERLIN])
async def test_a_validator_may_add_the_zone(options, zone):
    """A range does not use the validator's result, so it is right only if the validator assumes UTC."""
    kind = Annotated[dt.datetime, AfterValidator(lambda time: time if time.tzinfo else time.replace(tzinfo=zone))]
    async with (rides := Rides(options, kind)).app:
        await rides.add(NAIVE)
        assert await rides.table.count(at=NAIVE) == 1
        if zone is dt.UTC:
            assert await rides.table.count(at__gte=NAIVE) == 1
        else:
            with pytest.raises(BadQuery, match="no time zone"):
                await rides.table.count(at__gte=NAIVE)


@in_both
@pytest.mark.parametrize(("kind", "stored"), [(dt.datetime, NAIVE), (NaiveDatetime, NAIVE), (AwareDatetime, AWARE)])
async def test_utc_and_the_extremes_fit_both_kinds(options, kind, stored):
    async with (rides := Rides(options, kind)).app:
        await rides.add(stored)
        for records in rides.table, rides.view:
            assert await records.count(at__gte=AWARE, at__lte="2027-01-05T12:00Z") == 1
            assert await records.count(at=AWARE) == 1
            assert await records.count(at__gt=AWARE) == 0
            assert await records.count(at__gte=dt.datetime.min, at__lte=dt.datetime.max) == 1
