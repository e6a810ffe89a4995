"""What the kinds of services share: the two stores, requests to a service in this process, and `synod state`.

The applications of the kinds must keep their names, because a stored call names its function.
"""

import asyncio
import contextlib
import functools
import inspect
import json
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import httpx2
import time_machine

import synod
from _waiting import wait_for
from stored.sample import FOREVER_S, PATIENCE_S, Kind, Sample

TIMER_S = FOREVER_S // 2
"""The delay of a timer. A check runs the calls that are due within this time, which must not reach 2286: those are set aside."""

TTL_S_MAX = 10 * 365 * 86_400
"""A key's longest lifetime. It is enough, because the time of a stopped cell stands still."""


class ServiceKind(Kind):
    """A kind whose state is in the cell, unless a subclass puts it into PostgreSQL."""

    is_in_postgres = False

    def store(self, sample, name):
        assert sample.cell
        return Store(sample, name, sample.database("state") if self.is_in_postgres else None)


@dataclass(frozen=True)
class Store:
    """The state of one service, in the database at `url`, or else in the cell."""

    sample: Sample
    name: str
    url: str | None

    def service(self, api, **options):
        if "atomic" not in inspect.signature(synod.Service).parameters:
            assert not options.pop("atomic", False)
        return synod.Service(self.name, api, state=self.url or True, **options)

    def command(self, *words, code=0, clock=None):
        """Run `synod state`, and return its `stdout` and `stderr`. In a check, `clock` is the time that the command sees."""
        words = ["state", self.name, *(["--database", self.url] if self.url else []), *words]
        if self.sample.is_writing:
            return self.sample.synod(*words, code=code)
        return _command_process(self.sample).submit(_run_command, words, code, clock).result()

    def export(self):
        return _rows(self.command("--export").stdout)

    async def wait_for_failed_calls(self, count):
        await until(lambda: sum("failures" in row for row in self.export()) == count, "the failed calls")

    def keep_export(self):
        self._for_import()
        self._export_file.write_text(self.command("--export").stdout)
        pending = [row for row in self.kept_export() if "call" in row and "failures" not in row]
        assert all(datetime.fromisoformat(call["due_at"]).year > 2100 for call in pending), pending

    def kept_export(self):
        return _rows(self._export_file.read_text())

    def check_export(self):
        """Compare the state with the release's export of it. Return another store, into which that export is imported."""
        copy, kept = self._for_import(), self.kept_export()
        assert_same(self.export(), kept)
        ends = [datetime.fromisoformat(row["expires_at"]).timestamp() for row in kept if "expires_at" in row]
        # An import drops a line that has expired, and refuses one that expires in more than ten years.
        copy.command("--import", str(self._export_file), clock=min(ends) - 86_400 if ends else None)
        assert_same(_timeless(copy.export()), _timeless(kept))
        return copy

    def _for_import(self):
        """Its database is empty in the sample."""
        return replace(self, name=f"{self.name}-imported", url=self.url and self.sample.database("imported"))

    @property
    def _export_file(self):
        return Path(f"{self.name}.jsonl")


@functools.cache
def _command_process(sample):
    """One process runs all commands of a check, because most of a command's time is the start of Python."""
    return sample.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))


def _run_command(words, code, clock):
    from framework.state.state_commands import run

    with time_machine.travel(clock) if clock else contextlib.nullcontext():
        result = run(*words, code=code)
    return SimpleNamespace(stdout=result.stdout, stderr=result.stderr)


def _rows(export):
    rows = map(json.loads, export.splitlines())
    return sorted(rows, key=lambda row: (row.get("key", ""), row.get("call", "")))


def assert_same(rows, kept):
    """Compare two exports. A key outlives its `expires_at` in a stopped cell, and an export then shows a later end."""
    if any(datetime.fromisoformat(row["expires_at"]) < datetime.now(UTC) for row in kept if row.get("expires_at")):
        rows, kept = _timeless(rows), _timeless(kept)
    assert rows == kept, [f"{row!r:.1000}" for row in rows + kept if row not in rows or row not in kept]


def _timeless(rows):
    """Show only whether each key has a lifetime."""
    return [row | {"expires_at": None} if "expires_at" in row else row for row in rows]


@contextlib.asynccontextmanager
async def serving(app):
    """Start an instance, and yield an HTTP client for it."""
    await app.start()  # under `async with`, old releases take a new FastAPI for one with a lifespan, and stand by
    try:
        transport = httpx2.ASGITransport(app)
        async with httpx2.AsyncClient(transport=transport, base_url="http://service") as http:
            yield http
    finally:
        await app.close()


async def post(http, path, idempotency_key=None, user="ann", headers=None):
    """Send a write. It is repeated only while the instance is still taking its shards."""
    headers = {"Authorization": f"Bearer {user}", **(headers or {})}
    if idempotency_key:
        headers["Idempotency-Key"] = idempotency_key
    async with asyncio.timeout(PATIENCE_S):
        while (response := await http.post(path, headers=headers)).status_code == 503:
            assert response.json()["applied"] == "no", response.text
    return response


async def forwarded(app, path):
    """Send a write as another instance does, with a generated idempotency key. Since 0.6.0, its stored response is sealed."""
    instances = f"/shards/{app.name}/instances"
    [name] = await app.cell.children(instances)
    entry = json.loads((await app.cell.get(f"{instances}/{name}"))[0])
    url, headers = f"http://{entry['address']}", {"Synod-Secret": entry["secret"], "Synod-Forward": "yes"}
    async with httpx2.AsyncClient(base_url=url, headers=headers, trust_env=False, timeout=PATIENCE_S) as http:
        return await post(http, path, "synod-retry-first")


def seen(response):
    """Return the status and the body, and whether the response is a stored one."""
    return response.status_code, response.json(), "Idempotent-Replayed" in response.headers


async def until(condition, what):
    """Wait until a function, which may block, returns something true."""
    await asyncio.to_thread(wait_for, condition, what)


def set_timer(function, *arguments, **options):
    """Send a call that is due in `TIMER_S`. A delay has at most ten years, so the clock is ahead meanwhile."""
    with time_machine.travel(time.time() + TIMER_S - 86_400):
        function.send_after(60, *arguments, **options)


def sql(url, statement):
    import psycopg

    with psycopg.connect(url, autocommit=True) as database:
        cursor = database.execute(statement)
        return cursor.fetchall() if cursor.description else None


async def wait_for_indexes(store, count):
    built = "SELECT 1 FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
    if store.url:
        await until(lambda: len(sql(store.url, built)) >= count, "the indexes")


def functions_of(store):
    """Return the definitions of synod's functions in the database, by their signatures."""
    functions = "SELECT oid::regprocedure::text, pg_get_functiondef(oid) FROM pg_proc WHERE proname ~ '^synod_v[0-9]+_'"
    return dict(sql(store.url, functions)) if store.url else {}


def check_functions(released, store, imported):
    """A release's functions stay, because its indexes need them. The working tree must mean the same by their names."""
    assert bool(released) == bool(store.url)
    assert released.items() <= functions_of(store).items()
    for name, definition in functions_of(imported).items():
        assert released.get(name, definition) == definition, name


def check_protected(url):
    """PostgreSQL must refuse to drop synod's tables, even those that a release before 0.12.0 has created."""
    import psycopg
    import pytest

    tables = sql(url, "SELECT tablename FROM pg_tables WHERE tablename ^@ 'synod_'")
    assert tables
    for [table] in tables:
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="remove_the_drop"):
            sql(url, f"DROP TABLE {table}")
