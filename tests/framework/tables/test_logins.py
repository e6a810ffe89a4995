"""Tables in a cell with TLS and logins, and at its edge site, as real processes."""

import subprocess
import sys

import pytest

from _cells import FEW_SHARDS, clean_environment, wait_for
from _edge_sites import PATIENCE_S, headquarters  # noqa: F401 -- a fixture

APP = f"""{FEW_SHARDS}
import dataclasses, fastapi, synod

@dataclasses.dataclass
class Item:
    sku: str
    stock: int = 0

api = fastapi.FastAPI()
app = synod.Service("shop", api)
items = app.table("/items/{{sku}}", Item, index=["stock"]).blocking

@api.post("/items/{{sku}}")
@app.transaction
def restock(sku: str):
    (items.first(sku=sku) or items.add(Item(sku))).stock += 1

@api.get("/visit/{{sku}}")
def visit(sku: str):
    restock(sku)
    return items.get(sku).stock

@api.get("/items")
def stocks():
    return [item.stock for item in items.find()]
"""


@pytest.mark.slow
@pytest.mark.thorough
def test_each_login_uses_tables_within_its_rights(headquarters):  # noqa: F811 -- the fixture
    def script(login, code):
        command = [sys.executable, "-c", f"from shop import *\n{code}"]
        variables = clean_environment(SYNOD_CONFIG=str(login))
        done = subprocess.run(
            command, env=variables, cwd=headquarters.path, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    headquarters.start(app=APP)
    assert headquarters.ask("/items/tea", "POST").status == 200
    for name, rights in {"reader": ["--read-only"], "writer": []}.items():
        adding = ("user", "add", name, *rights, f"--out={name}.toml")
        wait_for(lambda: headquarters.command(*adding).returncode == 0, "a new cell's upgrade", PATIENCE_S)  # noqa: B023
    read = "print(items.get('tea').stock, items.count(stock__gt=0))"
    assert script("writer.toml", f"restock('tea'); {read}") == "2 1\n"
    assert script("reader.toml", read) == "2 1\n"
    assert "NoAuth" in script("reader.toml", "restock('tea')").splitlines()[-1]

    site = headquarters.add()
    site.start()
    site.ready()
    assert (site.ask("/items/tea", "POST").status, site.ask("/visit/tea").json) == (200, 4)
    assert script(site.data_dir / "client.toml", f"restock('tea'); {read}") == "5 1\n"
    site.link.cut()
    wait_for(lambda: site.ask("/visit/tea").status == 503, "a refusal", PATIENCE_S)
    assert site.ask("/items").json == [5]
    assert script(site.data_dir / "client.toml", read) == "5 1\n"
    site.stop()
