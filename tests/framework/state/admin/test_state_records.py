"""`synod state` corrects, deletes, imports and restores single records, with and without running instances."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import json
import shlex
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from fastapi import FastAPI
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from _cells import Replica
from _docs import example, page
from framework.state import state_commands
from framework.state.admin.backups_world import hosts
from framework.state.admin.commands_world import LINES, run, shop
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, needing, options, zookeeper
from synod.framework.state.admin import _changes
from synod.tools.cli.state import _records
from synod.tools.cli.state._moments import moment_of

pytestmark = pytest.mark.slow
on_each_store = pytest.mark.parametrize("options", ["cell", needing("zookeeper"), needing("postgres")], indirect=True)
in_both = pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)
live_or_not = pytest.mark.parametrize("is_live", [True, False], ids=["live", "stopped"])


class User(BaseModel):
    id: int
    email: str
    plan: str = "free"


def user(number, **fields):
    return {"id": number, "email": f"{number}@example.com", "plan": "free", **fields}


def lines(*users):
    return "".join(json.dumps({"key": f"/users/{one['id']}", "state": one}) + "\n" for one in users)


class Shop:
    """A service with a table, and the command for its store."""

    def __init__(self, **options):
        self.options = options
        self.words = [f"--{name.replace('state', 'database')}={value}" for name, value in options.items()]

    def __call__(self, *words, **named):
        return state_commands.run("state", "shop", *self.words, *map(str, words), **named)

    @contextlib.contextmanager
    def started(self, *users, is_live=True, ttl_s=None):
        app = synod.Service("shop", FastAPI(), **self.options)
        app.table("/users/{id}", User, unique=["email"], ttl_s=ttl_s)
        app.table("/users2/{id}", User)
        with contextlib.ExitStack() as stack:
            stack.enter_context(TestClient(app))
            if users:
                self("--import", "-", stdin=lines(*users))
            if not is_live:
                stack.close()
            yield

    def rows(self):
        return {row["key"]: row for row in map(json.loads, self("--export").stdout.splitlines())}

    def users(self):
        return sorted((row["state"] for row in self.rows().values()), key=lambda one: one["id"])


@pytest.fixture
def answers(monkeypatch):
    """Pretend that there is a terminal. A function that the test appends runs while the question is open."""
    meanwhile, ask = [], _records.Operator.ask

    def asking(self, question):
        while meanwhile:
            meanwhile.pop()()
        return ask(self, question)

    monkeypatch.setattr(_records, "has_terminal", lambda: True)
    monkeypatch.setattr(_records.Operator, "ask", asking)
    return meanwhile


@pytest.mark.parametrize("options", ["cell"], indirect=True)
def test_a_difference_shortens_a_long_field_around_its_change(options):
    old, new = (user(1, plan="x" * 50_000 + word + "y" * 50_000) for word in ("old", "new"))
    with (state := Shop(**options)).started(old):
        shown = state("/users/1", "--set", json.dumps(new)).stdout
        assert len(shown) < 3000
        assert all(part in shown for part in ("xoldy", "xnewy", "more characters"))
        deleted = state("/users/1", "--delete", "--json")
        assert len(deleted.stderr) < 3000
        assert json.loads(deleted.stdout)["changes"] == [{"key": "/users/1", "before": new, "after": None}]


@on_each_store
@live_or_not
def test_a_record_is_set_and_deleted_with_the_checks_of_its_table(options, is_live, tmp_path):
    with (state := Shop(**options)).started(user(1), user(2), is_live=is_live):
        shown = state("/users/01", "--set", json.dumps(user(1, plan="pro"))).stdout
        assert shown == example(page("operations/records"), "set").partition("\n")[2]
        for words, why in (
            (("/users/1", "--set", json.dumps(user(1, plan=5))), "does not fit User: plan"),
            (("/users/1", "--set", '{"id": 1}'), "does not fit User: email"),
            (("/users/1", "--set", json.dumps(user(7))), "must be the ID"),
            (("/users/3", "--set", json.dumps(user(2, id=3))), "email must be unique. /users/2 and /users/3"),
            (("/usres/1", "--set", json.dumps(user(1))), "no request of shop can have the key"),
        ):
            said = state(*words, code=2).stderr
            assert why in said
            assert said.count("Nothing was") == 1
        assert '+ "plan": "pro"' in state("/users/1", "--delete", "--expect", json.dumps(user(1)), code=1).stdout
        assert state.users() == [user(1, plan="pro"), user(2)]
        (file := tmp_path / "3.json").write_text(json.dumps(user(2, id=3)), "utf-16")
        deleted = json.loads(state("/users/2", "--delete", "--yes", "--json").stdout)
        assert deleted["changes"] == [{"key": "/users/2", "before": user(2), "after": None}]
        assert "no record with the key" in state("/users/2", "--delete", "--yes", code=1).stderr
        assert "1 created" in state("/users/3", "--set", f"@{file}", "--expect", "{}").stdout
        assert "nothing to change" in state("/users/3", "--set", "-", stdin=file.read_bytes()).stdout
        assert state.users() == [user(1, plan="pro"), user(2, id=3)]


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("'' --delete --yes", "KEY that is not empty"),
        ("/ --delete --yes", "no record with the key"),
        ("/items --delete --yes", "no record with the key"),
        ("--set {}", "specify a KEY"),
        ("/items/a --set {}", "Delete the record instead"),
        ("/items/a --set ''", "not valid JSON"),
        ("/items/a --set null", "must be a JSON object"),
        ("""/items/a --set '{"a":1,"a":2}'""", "occurs twice"),
        ("/items/a --set @missing.json", "cannot read missing.json"),
        ("""/items/a --set '{"a":1}' --expect ''""", "--expect is not valid JSON"),
        ("""/items/a --set '{"a":1}' --delete""", "cannot be combined"),
        ("/items/a --delete --forget-database --yes", "cannot be combined"),
        ("--delete --yes --expect {}", "--expect needs KEY"),
        ("/items/a --restore", "needs --from"),
        ("/items/a --restore --from . --at noon", "--at must be a time"),
    ],
)
def test_a_mistake_changes_nothing_and_a_key_never_deletes_the_state(run, words, why):
    run("shop", "--import", "-", stdin=LINES)
    before = run("shop", "--export").stdout
    refused = run("shop", *shlex.split(words), code=None)
    assert refused.exit_code in (1, 2)
    assert why in refused.stderr
    assert run("shop", "--export").stdout == before


@in_both
@live_or_not
def test_a_change_while_the_operator_reads_the_difference_is_kept(options, is_live, answers):
    with (state := Shop(**options)).started(user(1), is_live=is_live):
        assert "not confirmed" in state("/users/1", "--delete", stdin="\n", code=2).stderr
        for number, words in enumerate((["--delete"], ["--set", json.dumps(user(1))])):
            other = json.dumps(user(1, plan=f"newer {number}"))
            answers.append(lambda other=other: state("/users/1", "--set", other, "--yes"))
            assert "has changed since it was read" in state("/users/1", *words, stdin="y\n", code=1).stderr
            assert state.users() == [json.loads(other)]
        state("/users/1", "--delete", stdin="y\n")
        assert state.users() == []


def test_an_edit_in_the_editor_never_loses_the_text(run, monkeypatch, tmp_path):
    def edit(old, new, *, then="", code=0):
        script = f"import os,sys,pathlib;f=pathlib.Path(sys.argv[1]);f.write_text(f.read_text().replace({old!r},{new!r}));{then}"
        (tmp_path / "editor.py").write_text(script)
        return run("shop", "/items/b", "--edit", code=code)

    def kept():
        [file] = (tmp_path / "tmp").glob("*/edited.json")
        return file

    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    monkeypatch.setenv("VISUAL", f"{sys.executable} {tmp_path / 'editor.py'}")
    run("shop", "--import", "-", stdin=LINES)
    with shop() as client:
        assert "1 replaced" in edit("2", "20").stdout
        assert "nothing to change" in edit("x", "y").stdout
        assert not [*(tmp_path / "tmp").iterdir()]
        assert client.post("/items/b").json() == {"stock": 21}

        said = edit("21", "30,", code=2).stderr
        assert "not valid JSON" in said
        kept().write_text(kept().read_text().replace("30,", "30"))
        run("shop", "/items/b", *shlex.split(said.partition("--edit with: ")[2].partition("\n")[0]))
        kept().unlink()

        assert "the editor has failed" in edit("30", "31", then="sys.exit(1)", code=2).stderr
        kept().unlink()

        def edit_during_a_request(filename):
            Path(filename).write_text('{"stock": 40}')
            client.post("/items/b")

        monkeypatch.setattr("click.edit", edit_during_a_request)
        assert "has changed since it was read" in run("shop", "/items/b", "--edit", code=1).stderr
        assert kept().read_text() == '{"stock": 40}'
        assert client.post("/items/b").json() == {"stock": 32}


@in_both
@live_or_not
def test_an_import_is_checked_as_a_whole_before_its_first_commit(options, is_live, monkeypatch):
    monkeypatch.setattr(_changes, "PAGE_ROWS", 2)
    new = [user(2), user(3), user(4), user(5)]
    with (state := Shop(**options)).started(user(1), is_live=is_live):
        for last, why in (
            (user(2, id=6), "/users/2 and /users/6 would have the same value"),
            (user(1, id=6), "/users/1 and /users/6 would have the same value"),
            (user(6, plan=None), "/users/6 does not fit User"),
            (user(6, plan=None), "Nothing was changed." if is_live else "Correct that line."),
            (user(1, plan="pro"), "add --overwrite"),
        ):
            assert why in state("--import", "-", stdin=lines(*new, last), code=2).stderr
            assert state.users() == [user(1)]
        swapped = [user(2, id=1), user(1, id=2), *new[1:]]
        assert (
            "4 created, 1 replaced, 0 unchanged" in state("--import", "-", "--overwrite", stdin=lines(*swapped)).stdout
        )
        assert "5 unchanged" in state("--import", "-", stdin=lines(*swapped)).stdout
        assert state.users() == swapped


def test_a_live_import_can_be_repeated_although_its_records_were_completed(synod_cell):
    line = '{"key": "/users/1", "state": {"email": "1@example.com"}}'
    with (state := Shop()).started():
        state("--import", "-", stdin=line)
        assert state.users() == [user(1)]
        assert "1 unchanged" in state("--import", "-", stdin=line).stdout


def test_an_import_that_meets_a_newer_write_says_how_far_it_came(run, monkeypatch):
    monkeypatch.setattr(_changes, "PAGE_ROWS", 1)
    submit = _changes.submit_edit

    async def submit_after_a_request(*given, is_check=False, **named):
        if not is_check:
            await asyncio.to_thread(client.post, "/items/b")
        return await submit(*given, is_check=is_check, **named)

    monkeypatch.setattr(_changes, "submit_edit", submit_after_a_request)
    with shop() as client:
        said = run("shop", "--import", "-", "--overwrite", stdin=LINES, code=1).stderr
        assert "/items/b has changed since it was read. Before that, 1 of 2 records were changed" in said
        assert "Nothing was changed" not in said
        assert client.post("/items/b").json() == {"stock": 3}


@in_both
@live_or_not
def test_a_change_gets_the_lifetime_of_its_table_unless_it_has_its_own(options, is_live):
    def left_s(key):
        return datetime.fromisoformat(state.rows()[key]["expires_at"]).timestamp() - time.time()

    with (state := Shop(**options)).started(is_live=is_live, ttl_s=3600):
        state("/users/1", "--set", json.dumps(user(1)))
        state("/users2/1", "--set", json.dumps(user(1)))
        state("--import", "-", "--ttl", "1d", stdin=lines(user(2)))
        assert [left_s("/users/1"), left_s("/users/2")] == pytest.approx([3600, 86_400], abs=120)
        assert "expires_at" not in state.rows()["/users2/1"]
        state("/users/2", "--set", json.dumps(user(2, plan="pro")))
        assert left_s("/users/2") == pytest.approx(3600, abs=120)


@in_both
def test_without_an_instance_a_key_gets_the_lifetime_of_its_service(options):
    with shop(**options, state_ttl_s=3600):
        pass
    (state := Shop(**options))("/items/a", "--set", '{"stock": 1}')
    assert "expires_at" in state.rows()["/items/a"]


def back_up(directory):
    return json.loads(state_commands.run("backup", str(directory), "--keep", "9", "--json").stdout)["file"]


@live_or_not
def test_a_key_or_a_prefix_is_restored_after_its_difference_was_shown(hosts, tmp_path, is_live):
    with (state := Shop()).started(user(1), user(2), user(10), is_live=is_live):
        state("/users2/1", "--set", json.dumps(user(1)))
        file = back_up(tmp_path / "backups")
        state("/users/2", "--delete")
        state("--import", "-", "--overwrite", stdin=lines(user(1, plan="x"), user(10, plan="x"), user(2, id=3)))
        state("/users2/1", "--delete")
        before = state.users()

        assert "email must be unique" in state("/users/2", "--restore", "--from", file, "--yes", code=2).stderr
        refused = state("/users", "--restore", "--from", file, code=2)
        assert [line for line in refused.stdout.splitlines() if line[0] != " "] == [
            *("replace /users/1", "replace /users/10", "create /users/2", "delete /users/3")
        ]
        assert "change 2 records, recreate 1, and delete 1 that did not exist" in refused.stderr
        assert state.users() == before

        assert "shop: 1 replaced" in state("/users/1", "--restore", "--from", file, "--yes").stdout
        stale = refused.stderr.partition("--expect ")[2][:16]
        said = state("/users", "--restore", "--from", file, "--expect", stale, code=1).stderr
        state("/users", "--restore", "--from", file, "--expect", said.rpartition("--expect ")[2].strip())
        assert state.users() == [user(1), user(2), user(10)]

        state("--import", "-", "--overwrite", stdin=lines(user(1, plan="x"), user(4)))
        assert state("/", "--restore", "--from", file, "--only-missing", "--yes").stdout.endswith("shop: 1 created\n")
        assert sorted(state.rows()) == ["/users/1", "/users/10", "/users/2", "/users/4", "/users2/1"]


def test_a_restore_keeps_a_change_that_follows_the_difference(hosts, tmp_path, answers):
    with (state := Shop()).started(user(1), user(2)):
        file = back_up(tmp_path / "backups")
        for key in ("/users/1", "/users/2"):
            state(key, "--delete", "--yes")
        answers.append(lambda: state("/users/2", "--set", json.dumps(user(2, plan="newer")), "--yes"))
        assert "/users/2 has changed" in state("/users/", "--restore", "--from", file, stdin="y\n", code=1).stderr
        assert state.users() == [user(2, plan="newer")]


def test_a_backup_is_chosen_by_time_and_a_bad_one_changes_nothing(hosts, tmp_path):
    directory = tmp_path / "backups"
    without_service = back_up(tmp_path / "early")
    with (state := Shop()).started(user(1, plan="first")):
        first = Path(back_up(directory)).rename(
            directory / f"{Path(without_service).name[:18]}20200101T120000.000Z.synod"
        )
        state("/users/1", "--set", json.dumps(user(1, plan="second")))
        back_up(directory)
        state("/users/1", "--delete")
        (cut := tmp_path / "cut.synod").write_bytes(first.read_bytes()[:-100])
        (tmp_path / "other").mkdir()
        with Replica(tmp_path / "other") as other:
            state_commands.run("state", "shop", "--import", "-", "--cell", other.hosts, stdin=lines(user(1)))
            state_commands.run("backup", foreign := str(tmp_path / "other.synod"), "--cell", other.hosts)
        for key, words, code, why in (
            ("/users/1", (directory, "--at", "2020-01-01 11:59 UTC"), 2, "the first backup"),
            ("/users/1", (first, "--at", "2h"), 2, "needs a directory"),
            ("/users/1", (cut,), 1, str(cut)),
            ("/users/1", (without_service,), 1, "has no data at /state/shop. It was taken at 20"),
            ("/users/1", (foreign,), 2, "is a backup of the cell"),
            ("/user", (first,), 1, "has no record at or below"),
        ):
            assert why in state(key, "--restore", "--yes", "--from", *words, code=code).stderr
        assert state.users() == []
        for at, plan in (("2h ago", "first"), ("now", "second"), ("2020-01-01 13:00 Europe/Berlin", "first")):
            state("/users/1", "--restore", "--yes", "--from", directory, "--at", at)
            assert state.users() == [user(1, plan=plan)]


@pytest.mark.requires("postgres")
def test_state_in_postgresql_is_restored_only_from_a_backup_before_its_move(hosts, url, tmp_path):
    with Shop().started(user(1)):
        in_cell = back_up(tmp_path / "backups")
    (state := Shop(state=url))("--move-to", "postgresql")
    with state.started():
        state("/users/1", "--delete")
        said = state("/users/1", "--restore", "--yes", "--from", back_up(tmp_path / "backups"), code=2).stderr
        assert "restore a backup of that database" in said
        state("/users/1", "--restore", "--yes", "--from", in_cell)
        assert state.users() == [user(1)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-12-30T14:00Z", "2026-12-30 14:00"),
        ("2026-12-30 14:00 +08:00", "2026-12-30 06:00"),
        ("2026-12-30  14:00:00 utc", "2026-12-30 14:00"),
        ("2026-07-01 14:00 Europe/Berlin", "2026-07-01 12:00"),
        ("9:30 UTC", "2027-01-31 09:30"),
        ("yesterday 14:00 Asia/Tokyo", "2027-01-30 05:00"),
        ("2h", "2027-01-31 10:00"),
        ("1h30m ago", "2027-01-31 10:30"),
        ("2 days ago", "2027-01-29 12:00"),
    ],
)
def test_a_time_is_read_as_people_type_it(text, expected):
    assert moment_of(text, datetime(2027, 1, 31, 12, tzinfo=UTC)) == datetime.fromisoformat(f"{expected}Z")


@pytest.mark.parametrize("text", ["", "2", "2 months ago", "14:00 Mars/Olympus", "2026-13-01", "9" * 30 + "d"])
def test_what_is_no_time_is_refused(text):
    with pytest.raises(synod.UserError, match="--at must be a time"):
        moment_of(text, datetime.now(UTC))
