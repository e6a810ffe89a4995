"""The guide's recipes for changing a model lose no write in rolling deploys, and each step can be rolled back."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

from dataclasses import replace

import pytest

import synod
from _docs import example, page
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import in_both, in_cell
from framework.tables.rolling_deploys import Duplicate, Fleet, LostWrite, Release, WrongQuery
from synod.framework.service.instance import _verdict

pytestmark = pytest.mark.slow

GUIDE = page("guide/changing-models")
FIRST = Release(example(GUIDE, "wallet"))


def step(name, **options):
    """Return the first release with the code that a step replaces."""
    return Release(FIRST.code + example(GUIDE, name), **options)


def edited(release, old, new, **options):
    assert old in release.code
    return replace(release, code=release.code.replace(old, new), **options)


def quoted(code):
    """Return code that the guide has in its text."""
    assert f"`{code}`" in GUIDE
    return code


MIGRATE = quoted("wallets.blocking.migrate()")
LOWERCASE = step("wallet-lowercase")
RENAME = {
    1: step("wallet-rename-1", ignores=("balance",)),
    2: example(GUIDE, "wallet-rename-2"),
    3: step("wallet-rename-3", reads="balance", ignores=("credits",)),
    4: step("wallet-rename-4", reads="balance"),
    5: example(GUIDE, "wallet-rename-5"),
    "back": example(GUIDE, "wallet-rename-back"),
}
RETYPE = RENAME | {
    1: step("wallet-retype-1", ignores=("balance",)),
    2: example(GUIDE, "wallet-retype-2"),
    3: edited(
        edited(RENAME[3], "balance: int", "balance: Decimal"),
        "wallet.credits = wallet.balance = wallet.balance + amount",
        "wallet.balance += Decimal(amount) / 100; wallet.credits = int(wallet.balance * 100)",
    ),
    4: edited(
        edited(RENAME[4], "balance: int", "balance: Decimal"), "balance += amount", "balance += Decimal(amount) / 100"
    ),
    "back": RENAME["back"].replace('data["balance"]', 'int(Decimal(data["balance"]) * 100)'),
}
FILL_EMAIL = """
wallets.blocking.migrate(lambda data: data.update(email=data.get("email") or f"User{data['id']}@example.com"))
"""
THOROUGH = [*needing("postgres").marks, pytest.mark.thorough]
in_cell_and_thoroughly = pytest.mark.parametrize(
    "options", ["cell", pytest.param("postgres", marks=THOROUGH)], indirect=True
)


@pytest.fixture
async def fleet(options):
    fleet = Fleet(options)
    yield fleet
    await fleet.close()


async def stored_fields(fleet):
    names = set()
    await fleet.serving[0].wallets.migrate(names.update)
    return names


@in_cell_and_thoroughly
async def test_adding_a_field_with_a_constant_default(fleet):
    counting = "wallet.credits += amount; wallet.deposits += 1"
    await fleet.start(FIRST)
    await fleet.deploy_twice(edited(step("wallet-constant"), "wallet.credits += amount", counting))
    await fleet.audit()


@in_cell_and_thoroughly
async def test_adding_a_field_with_a_generated_default(fleet):
    release = step("wallet-generated")
    await fleet.start(FIRST)
    for is_rollback in False, True:
        fleet.unsettled = {"token"}
        if is_rollback:
            await fleet.deploy(FIRST)
        await fleet.migrate(MIGRATE, release)
        await fleet.deploy(release)
        await fleet.migrate(MIGRATE)
        fleet.unsettled = set()
        await fleet.audit()
        for wallet in await fleet.serving[0].wallets.find():
            fleet.expect(wallet.id, token=wallet.token)


@in_cell_and_thoroughly
async def test_adding_a_required_field(fleet):
    optional = step("wallet-required-1")
    await fleet.start(FIRST)
    for is_rollback in False, True:
        if is_rollback:
            await fleet.deploy(optional)
            await fleet.deploy(FIRST)
        await fleet.deploy(optional)
        await fleet.migrate(example(GUIDE, "wallet-required-2"))
        await fleet.deploy(edited(optional, "currency: str | None = None", quoted("currency: str")))
    await fleet.audit()


@in_cell_and_thoroughly
async def test_renaming_a_field_with_an_alias(fleet):
    await fleet.start(FIRST)
    await fleet.deploy_twice(step("wallet-alias", reads="balance"))
    await fleet.audit()
    assert await stored_fields(fleet) == {"id", "email", "credits"}


@pytest.mark.parametrize(
    ("steps", "options"),
    [
        pytest.param(RENAME, "cell", id="rename-cell"),
        pytest.param(RETYPE, "cell", id="retype-cell"),
        pytest.param(RENAME, "postgres", id="rename-postgres", marks=THOROUGH),
        pytest.param(RETYPE, "postgres", id="retype-postgres", marks=THOROUGH),
    ],
    indirect=["options"],
)
async def test_replacing_a_field(fleet, steps):
    """All five steps, all the way back, and all five again."""

    async def go_forward(deploy):
        await fleet.deploy(steps[1])
        await fleet.migrate(steps[2])
        await deploy(steps[3])
        await deploy(steps[4])
        await fleet.migrate(steps[5])
        await fleet.audit()
        assert await stored_fields(fleet) == {"id", "email", "balance"}

    await fleet.start(FIRST)
    await go_forward(fleet.deploy)
    await fleet.deploy(steps[3])
    await fleet.migrate(steps["back"])
    await fleet.deploy(steps[1])
    await fleet.deploy(FIRST)
    await go_forward(fleet.deploy_twice)


@in_cell_and_thoroughly
async def test_widening_a_type(fleet):
    accepting = edited(FIRST, "email: str\n", quoted("email: str | None") + "\n")
    writing = edited(accepting, "email=email", "email=None if email.startswith(f'User{id}@') else email")
    await fleet.start(FIRST)
    for is_rollback in False, True:
        if is_rollback:
            await fleet.deploy(accepting)
            assert await fleet.serving[0].wallets.count(email=None)
            await fleet.migrate(FILL_EMAIL)
            await fleet.deploy(FIRST)
        await fleet.deploy(accepting)
        await fleet.deploy(writing)
    await fleet.audit()


@in_cell_and_thoroughly
async def test_removing_a_field(fleet):
    optional = edited(FIRST, "email: str\n", quoted("email: str | None = None") + "\n", ignores=("email",))
    without = edited(edited(FIRST, "    email: str\n", ""), "email=email, ", "")
    await fleet.start(FIRST)
    await fleet.deploy(optional)
    await fleet.deploy(without)
    await fleet.deploy(optional)
    await fleet.migrate(FILL_EMAIL)
    await fleet.deploy(FIRST)
    await fleet.deploy(optional)
    await fleet.deploy(without)
    await fleet.migrate(example(GUIDE, "wallet-remove-3"))
    assert await stored_fields(fleet) == {"id", "credits"}
    await fleet.deploy(optional)
    await fleet.deploy(without)
    await fleet.audit()


@in_cell_and_thoroughly
async def test_adding_a_validator_that_changes_values(fleet):
    await fleet.start(FIRST)
    for is_rollback in False, True:
        fleet.unsettled = {"email"}
        if is_rollback:
            await fleet.deploy(FIRST)
        await fleet.migrate(MIGRATE, LOWERCASE)
        await fleet.deploy(LOWERCASE)
        await fleet.migrate(MIGRATE)
        fleet.unsettled = set()
        await fleet.audit()


@in_cell
async def test_adding_a_validator_that_makes_unique_values_equal(fleet):
    async def add_duplicate_of(number):
        return await fleet.add(fleet.serving[0], f"USER{number}@example.com")

    await fleet.start(FIRST)
    early = await add_duplicate_of(3)
    with pytest.raises(synod.Taken):
        await fleet.migrate(MIGRATE, LOWERCASE)
    await fleet.serving[0].wallets.migrate(lambda data: data["id"] == early and data.update(email="other"))
    fleet.expect(early, email="other")
    fleet.unsettled = {"email"}
    await fleet.migrate(MIGRATE, LOWERCASE)

    late = await add_duplicate_of(4)
    await fleet.deploy(LOWERCASE)
    await fleet.deposit(fleet.serving[0], late)
    with pytest.raises(synod.Taken):
        await fleet.migrate(MIGRATE)
    await fleet.serving[0].wallets.migrate(lambda data: data["id"] == late and data.update(email="late"))
    fleet.expect(late, email="late")
    await fleet.migrate(MIGRATE)
    fleet.unsettled = set()
    await fleet.audit()


@in_cell_and_thoroughly
async def test_adding_a_validator_that_rejects_values(fleet):
    careless = edited(FIRST, "email=email", "email=email.strip() + ' '", is_unique=False)
    careful = edited(FIRST, "email=email", "email=email.strip()", is_unique=False)
    strict = edited(careful, "email: str\n", quoted(r'email: str = Field(pattern=r"^\S+$")') + "\n")
    await fleet.start(careless)
    for is_rollback in False, True:
        if is_rollback:
            await fleet.deploy(careful)
            await fleet.deploy(careless)
        await fleet.deploy(careful)
        await fleet.migrate(example(GUIDE, "wallet-reject-2"))
        await fleet.deploy(strict)
    await fleet.audit()


@in_both
async def test_adding_a_unique_value(fleet):
    quoted('unique=["email"]')
    without = replace(FIRST, is_unique=False)
    await fleet.start(without)
    fleet.repeats_emails = True
    for is_rollback in False, True:
        if is_rollback:
            await fleet.deploy(without)
        await fleet.deploy(FIRST)
        with pytest.raises(Duplicate):
            await fleet.audit()
        await fleet.migrate(example(GUIDE, "wallet-unique-2"))
        await fleet.audit()


@in_cell
async def test_a_rename_without_step_3_is_refused_because_it_would_lose_a_write(fleet, monkeypatch):
    await fleet.start(FIRST)
    await fleet.deploy(RENAME[1])
    await fleet.migrate(RENAME[2])
    tolerant = edited(RENAME[1], "credits: int\n", "credits: int = 0\n")  # or it cannot load the new records
    await fleet.deploy(tolerant)
    with pytest.raises(synod.UserError, match="drops credits"):
        await fleet.deploy(RENAME[4])
    await fleet.audit()
    monkeypatch.setattr(_verdict, "_conflict", lambda *_: None)
    with pytest.raises(LostWrite, match="cents"):
        await fleet.deploy(RENAME[4])
    fleet.serving = fleet.serving[1:]
    with pytest.raises(LostWrite, match="wallet 1 has the cents"):
        await fleet.audit()  # not only a stale read: the new field lacks the write too


@in_cell
async def test_a_validator_without_a_migration_is_refused_because_queries_would_miss_records(fleet, monkeypatch):
    await fleet.start(FIRST)
    with pytest.raises(synod.UserError, match="email shows another value"):
        await fleet.deploy(LOWERCASE)
    monkeypatch.setattr(_verdict, "_changing_index", lambda _: None)
    with pytest.raises(WrongQuery):
        await fleet.deploy(LOWERCASE)
