"""Accounts, passwords and tokens."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from conduit.tables import sessions, users


def log_in(client, email="ann@example.com", password="password of ann"):
    return client.post("/users/login", json={"user": {"email": email, "password": password}})


def status_with(client, token):
    return client.get("/user", headers={"Authorization": f"Token {token}"}).status_code


def test_only_the_right_password_gives_a_token(client, ann, monkeypatch):
    monkeypatch.setattr("conduit.auth.SCRYPT_COST", 4)  # the stored hash has another cost
    assert log_in(client, password="password of bob").status_code == 401
    assert log_in(client, email="nobody@example.com").status_code == 401
    token = log_in(client, email="Ann@Example.com").json()["user"]["token"]
    assert [status_with(client, attempt) for attempt in (token, ann.token, token[:-1])] == [200, 200, 401]
    assert client.get("/user").status_code == 401


def test_no_record_has_a_password_or_a_token(client, ann):
    [user], [session] = users.blocking.find(), sessions.blocking.find()
    assert "password of ann" not in user.model_dump_json()
    assert ann.token not in session.model_dump_json()
    assert status_with(client, session.token_hash) == 401


def test_a_new_password_ends_all_sessions(client, ann):
    other = log_in(client).json()["user"]["token"]
    new = ann.request("PUT", "/user", user={"password": "a new password"}).json()["user"]["token"]
    assert [status_with(client, token) for token in (ann.token, other, new)] == [401, 401, 200]
    assert log_in(client).status_code == 401
    assert log_in(client, password="a new password").status_code == 200


@pytest.mark.skipif(bool(os.environ["CONDUIT_DATABASE"]), reason="PostgreSQL has its own clock")
def test_a_session_ends_after_two_weeks(client, ann, synod_cell):
    synod_cell.clock.advance(days=13)
    assert status_with(client, ann.token) == 200
    synod_cell.clock.advance(days=2)
    assert status_with(client, ann.token) == 401


def test_settings_change_only_the_given_fields(client, ann):
    ann.request("PUT", "/user", user={"bio": "Writer", "image": "ann.png"})
    ann.request("PUT", "/user", user={"username": "anna", "image": None, "password": ""})
    expected = {"username": "anna", "email": "ann@example.com", "bio": "Writer", "image": None, "token": ann.token}
    assert ann.get("/user") == {"user": expected}
    assert log_in(client).status_code == 200


@pytest.mark.usefixtures("bob")
def test_a_name_or_an_address_has_one_owner(client, ann):
    def register(number):
        form = {"username": "cy", "email": f"cy{number}@example.com", "password": "password of cy"}
        return client.post("/users", json={"user": form}).status_code

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(register, range(4))) == [201, 422, 422, 422]
    response = ann.request("PUT", "/user", user={"email": "BOB@example.com", "password": "a new password"})
    assert (response.status_code, response.json()) == (422, {"errors": {"email": ["is in use"]}})
    assert ann.get("/user")["user"]["email"] == "ann@example.com"  # and the token is still valid
