"""The recipes that repair a bad release and erase a person's data, and the reports on a table, work as the pages say."""

# ruff: noqa: F401, F811 -- imported fixtures

import json
import shlex
import sys
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel

import synod
from _docs import example, page
from framework.state.admin.backups_world import hosts
from framework.state.state_commands import run

pytestmark = pytest.mark.slow

RECORDS = page("operations/records")
SQL = page("guide/sql")


class User(BaseModel):
    id: int
    email: str
    plan: str = "free"


@pytest.fixture
def app(hosts, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("operator"))
    return synod.Service("shop", FastAPI())


def check_output(session):
    command, _, output = session.partition("\n")
    result = run(*shlex.split(command)[2:])
    assert (result.stdout, result.stderr) == (output, "")


def test_a_repair_restores_one_field_and_keeps_later_writes(app, monkeypatch, capsys):
    users = app.table("/users/{id}", User, unique=["email"])
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(users=users))

    @app.transaction
    def save(number, email, plan):
        users.blocking.put(User(id=number, email=email, plan=plan))

    @app.transaction
    def delete(number):
        users.blocking.delete(number)

    @app.transaction
    def set_timer():
        delete.send_after(3600, 0)

    with TestClient(app):
        for number in (1, 2, 3):
            save(number, f"{number}@example.com", "pro")
        set_timer()  # its line in the export has no key
        run("backup", "monday.synod")

        save(1, "new@example.com", "")
        save(2, "2@example.com", "team")
        delete(3)
        save(4, "4@example.com", "")

        command, _, file = example(RECORDS, "repair-export").partition(">")
        Path(file.strip()).write_text(run(*shlex.split(command)[1:]).stdout)
        for _ in range(2):
            exec(example(RECORDS, "repair-migrate"), {})
        assert capsys.readouterr().out == "repaired: 1\nrepaired: 0\n"
        assert [(user.id, user.email, user.plan) for user in users.blocking.find()] == [
            (1, "new@example.com", "pro"),
            (2, "2@example.com", "team"),
            (4, "4@example.com", ""),
        ]
        check_output(example(RECORDS, "repair-rest"))


def test_the_steps_erase_a_persons_records_and_tasks(app):
    """A backup is the cell's whole state. `test_sim_erasure` checks that the replicas' files follow within a day."""
    users = app.table("/users/{id}", User, unique=["email"])

    @app.transaction
    def remind(email):
        pass

    @app.transaction
    def sign_up(number, email):
        users.blocking.add(User(id=number, email=email))
        remind.send_after(3600, email)

    def step(name, task=""):
        return run(*shlex.split(example(RECORDS, name).replace(" ID", f" {task}"))[1:])

    def find():
        export, _, search = example(RECORDS, "erase-find").partition("|")
        lines = run(*shlex.split(export)[1:]).stdout.splitlines()
        return [json.loads(line) for line in lines if shlex.split(search)[-1] in line]

    with TestClient(app):
        sign_up(1, "ada@example.com")
        sign_up(2, "bob@example.com")
        run("backup", "before.synod")
        record, task = find()
        assert record["key"] == "/users/1"
        step("erase-task", task["call"])
        step("erase-record")
        assert find() == []
        step("erase-check")
        step("erase-backup")
    assert b"ada@example.com" in Path("before.synod").read_bytes()
    assert b"ada@example.com" not in Path("erased.synod").read_bytes()
    assert b"bob@example.com" in Path("erased.synod").read_bytes()


def test_the_reports_read_the_table_of_their_page(app):
    names = {"app": app, "BaseModel": BaseModel, "Decimal": Decimal}
    exec(compile(example(SQL, "sql-items"), "shop.py", "exec", dont_inherit=True), names)

    @app.transaction
    def add(sku, stock, price):
        names["items"].blocking.add(names["Item"](sku=sku, stock=stock, price=price))

    with TestClient(app):
        add(5, 3, "9.90")
        add(6, 40, "1.50")
        run("backup", "monday.synod")
        for name in ("query", "parquet", "backup"):
            check_output(example(SQL, name))
