"""A model changes in the same deploy that upgrades synod."""

import json

import pytest

from releases import PREVIOUS
from releases.processes import NEW, SIDE_BY_SIDE, state_command
from releases.stores import CELL_FIRST

pytestmark = SIDE_BY_SIDE

SERVICE = """
import os
from typing import Annotated
import fastapi, pydantic, synod

class Account(pydantic.BaseModel):
    id: int
    {fields}

api = fastapi.FastAPI()
app = synod.Service("bank", api, state=os.environ.get("BANK_DATABASE", True))
accounts = app.table("/accounts/{{id}}", Account, unique=["email"])

@api.post("/accounts/{{id}}")
async def add(id: int, email: str):
    await accounts.add(Account(id=id, email=email))

if __name__ == "__main__":
    accounts.blocking.migrate()
"""


@pytest.mark.parametrize("store", CELL_FIRST)
def test_a_migration_stays_recorded_when_the_previous_version_rewrites_the_schemas(site, synod_cell):
    def release(name, fields):
        (file := site.folder / f"{name}.py").write_text(SERVICE.format(fields=fields))
        return file

    def published_fields():
        [table] = json.loads(synod_cell.connect_blocking().get("/state/bank/schemas")[0])["models"]
        return [*table["schema"]["properties"]]

    lowercase = release("lowercase", "email: Annotated[str, pydantic.AfterValidator(str.lower)]")
    with site.instance(PREVIOUS, release("first", "email: str")) as old:
        old.post("/accounts/1?email=Ann@x").raise_for_status()
        with pytest.raises(AssertionError):
            state_command(site, NEW, "--check", "--app", "lowercase:app")
        site.run(NEW, str(lowercase))
        old.post("/accounts/2?email=Bob@x").raise_for_status()
        with site.instance(PREVIOUS, release("second", "email: str; level: int = 0")):
            assert "level" in published_fields()
        assert "This release can start" in state_command(site, NEW, "--check", "--app", "lowercase:app")
        with site.instance(NEW, lowercase) as new:
            assert new.post("/accounts/3?email=ANN@x").status_code == 409
