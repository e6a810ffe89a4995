"""`synod doctor` and `synod state --check` name the records that do not fit a model, and the findings clear again."""

# ruff: noqa: F401 -- imported fixtures

import asyncio
import json
import runpy
import time
from types import SimpleNamespace

import pytest
from page_world import replica

import synod
from _cells import synod as typed
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards
from synod.framework.service.instance import _model_check
from synod.server.page import AuthorizedView, _models

RELEASE = """
import fastapi, pydantic, synod

class Order(pydantic.BaseModel):
    id: int
    {field}

app = synod.Service("shop", fastapi.FastAPI(), **{options!r})
orders = app.table("/orders/{{id}}", Order)

@app.transaction
async def put(number):
    await orders.put(Order(id=number))
"""


@pytest.fixture(params=["cell", pytest.param("postgres", marks=pytest.mark.requires("postgres"))])
def state(request):
    return request.param == "cell" or request.getfixturevalue("url")


@pytest.mark.slow
async def test_a_refused_release_is_diagnosed_listed_accepted_and_repaired(tmp_path, state, monkeypatch):
    monkeypatch.setattr(_model_check, "RECHECK_S", 0.05)
    monkeypatch.setattr(_model_check, "CHECK_S", 120)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    async with replica(tmp_path) as running:
        hosts = running.hosts + "/team"

        def release(name, field):
            (tmp_path / f"{name}.py").write_text(RELEASE.format(field=field, options={"cell": hosts, "state": state}))
            return SimpleNamespace(**runpy.run_path(str(tmp_path / f"{name}.py")))

        async def command(*options):
            database = () if state is True else ("--database", state)
            return await asyncio.to_thread(typed, "state", "shop", *options, *database, "--cell", hosts)

        async def findings():
            return {
                one["id"].partition(":")[0]
                for one in (await running.page("now"))["troubles"]
                if one["id"].startswith("state-")
            }

        async def has_findings(*ids):
            return await findings() == set(ids)

        async def rows(after_s):
            view = AuthorizedView(running.server.host.replica.tree, [], {}, int(1000 * (time.time() + after_s)))
            return await _models.model_misfits(view, SimpleNamespace(checkpoint=lambda: asyncio.sleep(0)), [b"/team"])

        async with (old := release("old", "")).app:
            await old.put(1)
            await old.put(2)
            assert "has no refused release" in (await command("--accept-release")).stderr
            with pytest.raises(synod.UserError, match="currency"):
                await release("new", "currency: str").app.start()
            await wait_until(lambda: has_findings("state-release-refused"), "the finding", every_s=0.2)
            doctor = await asyncio.to_thread(typed, "doctor", "--cell", running.hosts)
            assert "does not fit Order: currency: Field required" in " ".join(doctor.stdout.split())
            assert (len(await rows(3000)), await rows(4000)) == (1, [])

            published, by_code = await command("--check"), await command("--check", "--app", "new:app", "--json")
            assert (published.returncode, by_code.returncode) == (0, 1), published.stderr + by_code.stderr
            assert "table /orders/{id}: all 2 records fit Order" in published.stdout
            [result] = json.loads(by_code.stdout)["models"]
            assert sorted(example["key"] for example in result["examples"]) == ["/orders/1", "/orders/2"]
            assert (await command("--accept-release")).returncode == 0

        async with (new := release("new", "currency: str")).app:
            await wait_until(lambda: has_findings("state-model-misfit"), "the finding", every_s=0.2)
            listed = await command("--check")
            assert (listed.returncode, "  /orders/2: currency: Field required" in listed.stdout) == (1, True)
            await new.orders.migrate(lambda data: data.update(currency="EUR"))
            await wait_until(has_findings, "the finding to clear", every_s=0.2)

        renamed = release("renamed", "unit: str = ''")
        warning = "Order does not read the stored currency, and shows the default of unit"
        checked = await command("--check", "--app", "renamed:app")
        assert (checked.returncode, warning in checked.stdout) == (1, True), checked.stderr
        with pytest.raises(synod.UserError, match=warning):
            await release("renamed", "unit: str = ''").app.start()
        assert (await command("--accept-release")).returncode == 0
        async with renamed.app:
            await wait_until(lambda: has_findings("state-model-misfit"), "the finding", every_s=0.2)
            doctor = " ".join((await asyncio.to_thread(typed, "doctor", "--cell", running.hosts)).stdout.split())
            assert warning in doctor
            assert "old name as an alias" in doctor
            assert warning in (await command("--check")).stdout

        lowercase = "currency: pydantic.constr(to_lower=True)"
        changed = release("changed", lowercase)
        warning = "currency shows another value than queries see"
        checked = await command("--check", "--app", "changed:app")
        assert (checked.returncode, warning in checked.stdout, "migrate()" in checked.stdout) == (0, True, True)
        async with changed.app:
            await wait_until(lambda: has_findings("state-model-changes-values"), "the finding", every_s=0.2)
            doctor = " ".join((await asyncio.to_thread(typed, "doctor", "--cell", running.hosts)).stdout.split())
            assert (warning in doctor, "migrate()" in doctor) == (True, True)
            await changed.orders.migrate()
            await wait_until(has_findings, "the finding to clear", every_s=0.2)
