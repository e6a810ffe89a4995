"""An assignment to a dataclass is saved or rejected, and not dropped."""

from dataclasses import dataclass
from functools import cached_property

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod


@dataclass
class Item:
    stock: int = 0
    unannotated = 0

    @cached_property
    def is_available(self):
        return self.stock > 0


@pytest.mark.parametrize("name", ["stok", "unannotated"])
def test_an_attribute_that_is_not_a_field_fails_the_write(synod_cell, name):
    api = FastAPI()

    @api.post("/items/{sku}")
    def assign(sku: str, name: str):
        item = synod.state(Item)
        setattr(item, name, 5)
        return item.is_available

    with TestClient(synod.Service("shop", api, key="/items/{sku}", state=True)) as client:
        response = client.post("/items/a", params={"name": name})
        assert response.status_code == 500
        assert f"{name}: Item has no such field" in response.text
        assert client.post("/items/a", params={"name": "stock"}).json() is True
