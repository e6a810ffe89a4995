"""`app.view` and `app.changes`: a page beside an ordinary table, a view's memory and cost per write, and the feed's delay.

The keys are written in the stored format before the instances start. Every page is compared with the expected order.
"""

import asyncio
import contextlib
import random
import time
import urllib.request
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import synod
from bench._growth import rest
from bench._keyed_systems import settled_table
from bench._lists_app import PAGE, Auction, auction
from bench._proc import resident_mib
from bench._state_app import Setup
from bench._state_load import Caller, Ledger
from bench._state_systems import Instance, Postgres, cpu_s_of
from bench._timers_scale import delays
from bench._timers_systems import STALLED_S, patient_cell, request
from bench.peers import Peer
from synod.formats.state import ID_DIGITS, StateValue
from synod.framework.state.cell import CellStore
from synod.framework.state.postgres import Database
from synod.framework.state.postgres._postgres_tables import PostgresRows, id_of
from synod.framework.state.postgres._view_postgres_indexes import INDEX_PREFIX
from synod.wire import Create

from ._rounds import Effort, Result, require, take_turns

INSTANCES: Final = 3
TABLE: Final = "Indexed table without synod"
STORES: Final = ("State in the cell", "State on PostgreSQL")
CALLERS: Final = (1, 16)

_PAGES_PER_S: Final = 300
_WRITES_PER_S: Final = 400
_INDEXES_PER_VIEW: Final = 4
_IN_TRANSACTION: Final = 500
_LOAD_S: Final = 600
_POLL_S: Final = 0.5
_CHANGE_PAUSE_S: Final = 0.1

type Items = Sequence[Auction]


def compare(directory: Path, effort: Effort) -> Result:
    """Measure with `effort.size` keys, and with a tenth of them. Writes and the feed use the smaller size."""
    require(Postgres.missing())
    large = [auction(number) for number in range(effort.size)]
    sizes = {"small": large[: effort.size // 10], "large": large}
    with contextlib.ExitStack() as running:
        cell, patience = running.enter_context(patient_cell(directory))
        # A view's indexes also slow down the other services in its database.
        postgres, unindexed = (running.enter_context(Postgres(directory / name, 1)) for name in ("pg", "unindexed"))
        fronts: dict[str, Instance] = {}

        def start(title: str, app: str, items: Items, store: Peer | None, count: int = 1) -> None:
            options = {"cell": None if app == "table" else cell, "store": store, "count": count}
            front = Instance(
                directory / f"list{len(fronts)}", f"bench._lists_app:{app}", environment=patience, **options
            )
            fill = _fill_table if app == "table" else _fill_postgres if store else _fill_cell
            asyncio.run(fill(Setup(front.name, cell.hosts, store.hosts if store else ""), items))
            fronts[title] = front
            running.push(front)
            front.directory.mkdir()
            front.begin()

        for size, items in reversed(sizes.items()):  # the large views load while the others are filled
            for title, store in zip(STORES, (None, postgres), strict=True):
                start(f"{size}: {title}", "with_view", items, store, INSTANCES if size == "small" else 1)
            start(f"{size}: {TABLE}", "table", items, postgres)
        for title, store in zip(STORES, (None, unindexed), strict=True):
            start(f"no view: {title}", "without_view", sizes["small"], store, INSTANCES)
        asyncio.run(_wait_for_indexes(Setup("", "", postgres.hosts), _INDEXES_PER_VIEW * len(sizes)))
        for title, front in fronts.items():
            front.wait_serving(_LOAD_S)
            if not title.startswith("no view"):
                _wait_for_pages(front)
            if cell in front.servers:
                asyncio.run(settled_table(cell.hosts, front.name, front.replicas))
        for server in (postgres, unindexed):
            asyncio.run(_vacuum(Setup("", "", server.hosts)))
        rest(cell, _LOAD_S)

        pages, writes = round(effort.turn_s * _PAGES_PER_S), round(effort.turn_s * _WRITES_PER_S)
        expected = {size: _last_titles(items, pages) for size, items in sizes.items()}
        cases = {
            f"{callers} reading, {size}: {title}": partial(
                _pages, fronts[f"{size}: {title}"], expected[size][: pages // callers], callers
            )
            for size in sizes
            for title in (TABLE, *STORES)
            for callers in CALLERS
        }
        results = take_turns(cases, effort.turns)
        for size, items in sizes.items():
            results[size] = [{"keys": len(items), "instance_mib": resident_mib(fronts[f"{size}: {STORES[0]}"])}]
        ledger = Ledger(len(sizes["small"]))
        cases = {
            f"{callers} writing, {kind}: {title}": partial(
                _writes, fronts[f"{name}: {title}"], ledger, callers, writes, has_view=kind == "view"
            )
            for title in STORES
            for callers in CALLERS
            for kind, name in (("no view", "no view"), ("view", "small"))
        }
        results |= take_turns(cases, effort.turns)
        results |= {f"feed: {title}": [_feed(fronts[f"small: {title}"], 6 * effort.turns)] for title in STORES}
        return Result(results, {"PostgreSQL": postgres.version()}, (ledger.sent - ledger.acknowledged).total())


async def _fill_cell(setup: Setup, items: Items) -> None:
    async with synod.Cell(setup.cell, timeout=_LOAD_S) as client:
        store = CellStore(client, setup.name)
        await store.prepare()
        await store.quotas.change(store.layout.keys, entries_max=2 * len(items), size_max=1 << 40)
        for first in range(0, len(items), _IN_TRANSACTION):
            znodes = []
            for number, item in enumerate(items[first : first + _IN_TRANSACTION], first):
                value = StateValue(b"0" * ID_DIGITS, None, item.model_dump_json().encode())
                znodes.append(Create(store.layout.key_path(f"/items/{number}"), value.encoded()))
            await client.multi(znodes)


async def _fill_postgres(setup: Setup, items: Items) -> None:
    keys = [f"/items/{number}" for number in range(len(items))]
    with contextlib.closing(Database(setup.postgres_url, _LOAD_S)) as database:
        await PostgresRows(database, "", setup.name).ensure_id()
        await database.write(
            "INSERT INTO synod_state SELECT $1, id, key, value::json, '' "
            "FROM unnest($2::bytea[], $3::text[], $4::text[]) AS given (id, key, value)",
            setup.name,
            [id_of(key) for key in keys],
            keys,
            [item.model_dump_json() for item in items],
        )


async def _fill_table(setup: Setup, items: Items) -> None:
    columns = "title text, status text, ends_at timestamptz, price bigint, bidders text[]"
    with contextlib.closing(Database(setup.postgres_url, _LOAD_S)) as database:
        await database.write(f"CREATE TABLE {setup.name} (key text PRIMARY KEY, {columns})")
        await database.write(
            f"INSERT INTO {setup.name} SELECT '/items/' || (number - 1), item.* "
            f"FROM unnest($1::text[]) WITH ORDINALITY AS given (value, number), json_to_record(value::json) item ({columns})",
            [item.model_dump_json() for item in items],
        )
        await database.write(f"CREATE INDEX ON {setup.name} (status, ends_at, key)")


async def _wait_for_indexes(setup: Setup, count: int) -> None:
    valid = "SELECT count(*) FROM pg_index WHERE indisvalid AND starts_with(indexrelid::regclass::text, $1)"
    with contextlib.closing(Database(setup.postgres_url, _LOAD_S)) as database:
        async with asyncio.timeout(_LOAD_S):
            while (await database.read(valid, INDEX_PREFIX))[0][0] < count:  # noqa: ASYNC110 -- no event announces an index
                await asyncio.sleep(_POLL_S)


def _wait_for_pages(front: Instance) -> None:
    """An instance may serve writes while its view is still loading."""
    until = time.monotonic() + _LOAD_S
    for port in front.ports:
        while True:
            try:
                request(port, "GET", "/pages?count=1")
                break
            except OSError:
                if time.monotonic() > until:
                    raise
                time.sleep(_POLL_S)  # polls


async def _vacuum(setup: Setup) -> None:
    """Do now what the server would otherwise do during a turn."""
    with contextlib.closing(Database(setup.postgres_url, _LOAD_S)) as database:
        await database.write("VACUUM ANALYZE")
        await database.write("CHECKPOINT")


def _last_titles(items: Items, pages: int) -> list[str]:
    listed = sorted((item for item in items if item.status == "open"), key=lambda item: item.ends_at)
    titles = [listed[first : first + PAGE][-1].title for first in range(0, len(listed), PAGE)]
    return [titles[page % len(titles)] for page in range(pages)]


def _cpu(front: Instance, count: int, work: Callable[[], None]) -> dict[str, float]:
    before_s = cpu_s_of(front)
    work()
    instance_s, servers_s = (after - before for before, after in zip(before_s, cpu_s_of(front), strict=True))
    return {"cpu_us": 1e6 * (instance_s + servers_s) / count, "instance_us": 1e6 * instance_s / count}


def _pages(front: Instance, expected: list[str], callers: int) -> dict[str, float]:
    def read() -> None:
        if request(front.ports[0], "GET", f"/pages?count={len(expected)}&callers={callers}") != [expected] * callers:
            raise RuntimeError(f"{front.name} returned wrong pages")

    return _cpu(front, len(expected) * callers, read)


def _writes(front: Instance, ledger: Ledger, callers: int, count: int, *, has_view: bool) -> dict[str, float]:
    """Write to random keys. A view defers work, so each instance then reads a page, which makes it catch up."""
    rounds = count // callers

    def write() -> None:
        for _ in range(rounds):
            for caller in connections:
                caller.sock.sendall(caller.next())
            for caller in connections:
                caller.finish()
        for port in front.ports if has_view else ():
            request(port, "GET", "/pages?count=1")

    with contextlib.ExitStack() as stack:
        ports = (front.ports[number % INSTANCES] for number in range(callers))
        connections = [stack.enter_context(contextlib.closing(Caller(port, ledger))) for port in ports]
        return _cpu(front, rounds * callers, write)


def _feed(front: Instance, changes: int) -> dict[str, float]:
    """Return the delay from the start of a write to its arrival in a consumer. Every change must arrive."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{front.ports[0]}/changes", timeout=2 * STALLED_S) as stream:
        stream.readline()
        began = {}
        for number in range(changes):
            time.sleep(random.uniform(0, 2 * _CHANGE_PAUSE_S))  # writes come at any phase of the feed's rounds
            began[f"/items/{number}"] = time.monotonic()
            request(front.ports[1], "POST", f"/items/{number}/add")
        arrivals = [stream.readline().decode().split() for _ in range(changes)]
    return delays([float(at) - began.pop(key) for key, at in arrivals])
