"""Settings within one process: restarts, overrides in tests, generated defaults and environment variables."""

import asyncio
import secrets
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator, model_validator

import synod
from synod.base import LocalProtocolError, UserError
from synod.settings import Settings

PATH = "/settings/shop"


class Pool(BaseModel):
    size: int = 1
    idle: int = 1


class Shop(BaseModel):
    discount: int = Field(0, le=50)
    port: int = 8080
    pool: Pool = Pool(idle=5)
    token: SecretStr = SecretStr("")


async def test_a_new_start_forgets_the_values_of_another_cell(caplog):
    """A module-level object is started once in each test."""
    shop = Settings(Shop, PATH)
    for _ in range(2):
        with synod.local() as cell, pytest.MonkeyPatch.context() as patch:
            patch.setenv("SYNOD_CELL", cell.hosts)
            async with shop:
                assert (shop.now.discount, shop.version) == (0, 0)
                await shop.change({"discount": 10})
    assert "are invalid" not in caplog.text
    with shop.override() as now:
        assert now.discount == 0


def test_an_override_needs_no_cell():
    """Overrides nest, are validated, and end with their block."""
    shop = Settings(Shop, PATH)
    with shop.override(discount=10, token="test") as now:
        assert shop.now is now
        with shop.override({"pool.size": 2}):
            assert (shop.now.discount, shop.now.pool) == (10, Pool(size=2, idle=5))
        for wrong, message in (({"discount": 99}, "less than or equal"), ({"discont": 1}, "did you mean 'discount'")):
            with pytest.raises(UserError, match=message), shop.override(wrong):
                pass
        assert (shop.now, shop.sources["discount"], now.token.get_secret_value()) == (now, "override", "test")
    with pytest.raises(LocalProtocolError, match=r"settings\.override"):
        shop.now  # noqa: B018 -- the property raises


async def test_an_override_takes_precedence_over_the_cell_in_all_threads(monkeypatch):
    monkeypatch.setenv("SHOP_DISCOUNT", "5")
    shop = Settings(Shop, PATH, cell="local/override")
    with shop.override(discount=10):
        async with shop:
            assert (await shop.change({"port": 1})).values == {"port": 1}
            now = await asyncio.to_thread(lambda: shop.now)
            assert (now.discount, now.port) == (10, 1)
    assert shop.now.discount == 5


class Auth(BaseModel):
    model_config = ConfigDict(frozen=True)
    key: SecretStr | str = Field(default_factory=secrets.token_hex)


class Session(BaseModel):
    model_config = ConfigDict(frozen=True)
    minutes: int = 5
    salt: str = Field(default_factory=secrets.token_hex)


class Generating(BaseModel):
    discount: int = 0
    key: str = Field(default_factory=secrets.token_hex)
    fingerprint: str = ""
    auth: Auth = Field(default_factory=Auth)
    session: Session = Field(default_factory=Session)
    fixed: Session = Session()
    tenants: dict[str, list[Session]] = {}
    label: str = Field(default_factory=lambda given: f"{given['discount']}% off")

    @field_validator("key")
    @classmethod
    def shout(cls, key: str) -> str:
        return key.upper()

    @model_validator(mode="after")
    def derive(self) -> Generating:
        self.fingerprint = self.key.lower()[:8]
        return self


@dataclass(frozen=True)
class PlainGenerating:
    discount: int = 0
    key: str = field(default_factory=secrets.token_hex)


async def test_a_generated_default_stays_the_same():
    """At any depth, and in values that are derived from it. A default that depends on other fields follows them."""
    async with Settings(Generating, PATH, cell="local/generated") as settings:
        await settings.change({"tenants": {"a": [{}, {}]}})
        first = settings.now
        await settings.change({"discount": 10})
        assert settings.now.model_dump() == {**first.model_dump(), "discount": 10, "label": "10% off"}
        await settings.change({"session.minutes": 9, "fixed": {"minutes": 9}, "key": "set"})
        assert (settings.now.session.salt, settings.now.fixed.salt) == (first.session.salt, first.fixed.salt)
        assert (settings.now.session.minutes, settings.now.fixed.minutes, settings.now.key) == (9, 9, "SET")
        await settings.change({}, reset=("discount", "session", "fixed", "key"))
        assert settings.now.model_dump() == first.model_dump()
        await settings.change({"tenants": {"a": [{"minutes": 1}]}})
        assert settings.now.tenants["a"][0].salt != first.tenants["a"][0].salt, "another item has its own default"
    async with Settings(PlainGenerating, PATH, cell="local/plain") as plain:
        key = plain.now.key
        await plain.change({"discount": 10})
        assert plain.now == PlainGenerating(10, key)


@dataclass
class Range:
    port: int = 8080
    discount: int = 0

    def __post_init__(self) -> None:
        if self.port == 0:
            raise ValueError("that is reserved")


@pytest.mark.parametrize(
    ("model", "value", "cure"),
    [
        (Shop, "tcp://192.0.2.1:80", "enableServiceLinks"),
        (Range, "", "Correct or unset"),
        (Range, "0", "Correct or unset"),
    ],
)
async def test_a_wrong_environment_variable_is_named(monkeypatch, model, value, cure):
    """Neither the cell nor a correct variable gets the blame."""
    monkeypatch.setenv("SHOP_PORT", value)
    monkeypatch.setenv("SHOP_DISCOUNT", "5")
    with pytest.raises(UserError, match=f"^the environment variable SHOP_PORT overrides .*{cure}"):
        async with Settings(model, PATH, cell="local/variables"):
            pass
