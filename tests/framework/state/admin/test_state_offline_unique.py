"""Without an instance, `synod state` compares unique values as an instance would."""

import json
from uuid import UUID

from fastapi import FastAPI
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from framework.state import state_commands

CARD = "6f9619ff-8b86-d011-b42d-00c04fc964ff"


class User(BaseModel):
    name: str
    card: UUID
    number: int | None = None


def test_another_spelling_of_a_unique_value_is_refused(synod_cell):
    app = synod.Service("cards", FastAPI())
    app.table("/users/{name}", User, unique=["card", "number"])
    with TestClient(app):
        pass

    def set_user(name, code, **fields):
        record = json.dumps({"name": name, **fields})
        return state_commands.run("state", "cards", f"/users/{name}", "--set", record, "--yes", code=code).stderr

    set_user("ann", 0, card=CARD)
    assert "card must be unique" in set_user("bob", 2, card=CARD.upper())
    set_user("bob", 0, card=CARD.replace("6", "7"), number=2**63)
    assert "number must be unique" in set_user("cat", 2, card=CARD.replace("6", "8"), number=2**63)
