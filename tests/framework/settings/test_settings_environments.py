"""A value that misses the instances it was meant for, or reaches others, gets a warning."""

import pytest
from pydantic import BaseModel, SecretStr

import synod
from tools.cli.jobs.job_commands import Run, app, hosts, run  # noqa: F401 -- fixtures

# ruff: noqa: F811 -- the imported fixtures are arguments


class Smtp(BaseModel):
    port: int = 25
    host: str = "localhost"


class Database(BaseModel):
    password: SecretStr = SecretStr("")


class Reports(BaseModel):
    keep_days: int = 30
    smtp: Smtp = Smtp()
    smtp_host: str = ""
    database: Database = Database()


class SelfReading(Reports):
    model_config = {"env_nested_delimiter": "__"}


@pytest.mark.parametrize(
    ("own", "options", "warning"),
    [
        ("", ("--env", "prod"), "no running instance has SYNOD_ENV='prod'"),
        ("staging", (), "also applies to the instances with SYNOD_ENV='production'"),
        ("staging", ("--env", "production"), ""),
        ("production", (), ""),
        ("", (), ""),
    ],
)
def test_a_change_for_the_wrong_environment_gets_a_warning(
    run: Run, hosts: str, app: str, monkeypatch: pytest.MonkeyPatch, own: str, options: tuple[str, ...], warning: str
) -> None:
    """The change is still published, because the environment may start later."""
    monkeypatch.setenv("SYNOD_ENV", own)
    with synod.Settings(Reports, f"/settings/{app}", cell=hosts, environment="production"):
        code, _, err = run("settings", "set", f"/settings/{app}", "keep_days=7", *options)
    assert (code, bool(err)) == (0, bool(warning))
    assert warning in err


@pytest.mark.parametrize(
    ("model", "name", "cure"),
    [
        (Reports, "REPORTS_SMTP_PORT", "REPORTS_SMTP"),
        (Reports, "REPORTS_SMTP_HOST", ""),
        (Reports, "REPORTS_SMTP_SERVICE_HOST", ""),
        (SelfReading, "REPORTS_SMTP__PORT", ""),
    ],
)
async def test_a_variable_for_a_value_inside_a_group_gets_a_warning(
    hosts: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    model: type[Reports],
    name: str,
    cure: str,
) -> None:
    """The name may be another program's. The warning omits the value, which may be a secret."""
    monkeypatch.setenv(name, "2525")
    async with synod.Settings(model, "/settings/reports", cell=hosts):
        warnings = [line for line in caplog.messages if "has no effect" in line]
    assert len(warnings) == bool(cure)
    assert all(name in line and f"set {cure} to" in line and "2525" not in line for line in warnings)


@pytest.mark.parametrize("name", ["REPORTS_SMTP__PORT", "REPORTS_DATABASE__PASSWORD"])
async def test_a_nested_variable_is_refused_instead_of_ignored(
    hosts: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Users of pydantic-settings expect it to work, and would run with the default. The error omits the value."""
    monkeypatch.setenv(name, "2525")
    with pytest.raises(synod.UserError, match=f"{name} .* set {name.partition('__')[0]} to a JSON object") as refusal:
        async with synod.Settings(Reports, "/settings/reports", cell=hosts):
            pass
    assert "2525" not in str(refusal.value)
