"""In every store, a commit of several keys is applied once or not at all, and only while all that it has read is current."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures
# ruff: noqa: ASYNC110 -- only polling shows who waits in a server

import asyncio
import contextlib
import itertools
import json
import secrets
from functools import partial
from types import SimpleNamespace

import pytest

import synod
from _peers import JVM, ZooKeeper
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import needing, options
from framework.state.state_world import intercept_next_commit
from synod.base import ConnectionLoss, NotApplied, OutcomeUnknown, QuotaExceeded
from synod.client import ACL, PERM_READ, Unavailable
from synod.formats.state import StoredCall
from synod.framework.runs import creation_key
from synod.framework.state import Conflict, RequestId, cause_of, unsaved
from synod.framework.state.bulk import KEYS
from synod.framework.state.cell import CellStore
from synod.framework.state.changes._postgres_signals import _WRITE_IDS
from synod.framework.state.commit import CALL_BYTES_MAX, CALLS_MAX, Delivery, guard_of
from synod.framework.state.location import StateOptions, open_store
from synod.framework.state.models import EMPTY
from synod.framework.state.postgres import _postgres_commits
from synod.framework.state.postgres._postgres_tables import id_of
from synod.wire import OP_MULTI, SetData

ONE, TWO = b'{"n":1}', b'{"n":2}'
OWNER, LENDER = SimpleNamespace(fence=lambda: "/owner"), SimpleNamespace(fence=lambda: "/lender")

in_znodes = pytest.mark.parametrize("options", ["cell", needing("zookeeper")], indirect=True)
in_rows = pytest.mark.parametrize("options", [needing("postgres")], indirect=True)


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory):
    jvm = (*JVM, "-Dzookeeper.enforceQuota=true", "-Dzookeeper.extendedTypesEnabled=true")
    with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as ensemble:
        yield ensemble.hosts


@contextlib.asynccontextmanager
async def opened(options, synod_cell, **more):
    async with synod.Cell(options.get("cell", synod_cell.hosts), session_timeout_ms=20_000) as cell:
        located = await open_store(StateOptions(options.get("state"), None, **more), cell, "bank")
        await located.prepare_calls()
        await located.committer.backend.repair()  # so that the first request of a commit is the commit
        await cell.ensure_path("/owner")
        await cell.ensure_path("/lender")
        yield located
        await located.close()


@pytest.fixture
async def store(options, synod_cell):
    async with opened(options, synod_cell) as located:
        yield located


@pytest.fixture
async def other(options, synod_cell):
    """The store of another instance, whose commits do not wait for those of the first."""
    async with opened(options, synod_cell) as located:
        yield located


async def put(store, **states):
    for key, state in states.items():
        await (await store.load(key, OWNER, None)).save(state, None)


async def read(store, keys):
    return [await store.read(key) for key in keys]


async def lend(store, key, holder=LENDER):
    loan = await store.lend(key, holder, 1)
    return loan._replace(terms=json.loads(json.dumps(loan.terms)))


async def begin(store, own, others, request=None):
    """Load the keys of a transaction, and return a function that commits a state for each."""
    entry = await store.load(own, OWNER, request)
    loans = [await lend(store, key) for key in others]

    async def commit(state, *states, response=None, calls=()):
        await entry.save(state, response, calls, borrowed=list(zip(loans, states, strict=True)))

    commit.loans = loans
    return commit


def new_call(size=2):
    return StoredCall(StoredCall.name_of(1, secrets.token_hex(16)), b"{}".ljust(size))


def set_ttl(store, seconds):
    store.store.ttl_s = seconds


async def expire(store, key):
    if isinstance(store.store, CellStore):
        await store.store.cell.delete(store.store.layout.key_path(key))
    else:
        await store.store.rows.database.write("UPDATE synod_state SET expires_at = now() WHERE key = $1", key)


def lose_reply(store, *, is_applied, meanwhile=None):
    """Make the next commit end without a reply."""

    async def send(commit):
        if is_applied:
            await commit()
        if meanwhile:
            await meanwhile()
        raise ConnectionLoss("no reply")

    async def write(*arguments):
        del database.write
        await send(partial(database.write, *arguments))

    if isinstance(store.store, CellStore):
        intercept_next_commit(store.store.cell, send)
    else:
        database = store.store.rows.database
        database.write = write


def record(target, name):
    """Return a list that collects the first argument of each call of a method."""
    seen, method = [], getattr(target, name)

    def recording(first, *arguments, **keywords):
        seen.append(first)
        return method(first, *arguments, **keywords)

    setattr(target, name, recording)
    return seen


async def test_one_commit_changes_creates_deletes_and_reads_keys(store):
    await put(store, a=ONE, b=ONE, c=ONE, d=ONE)
    commit, call = await begin(store, "a", "bcdefg", RequestId("r")), new_call()
    await commit(TWO, TWO, EMPTY, None, TWO, None, EMPTY, response=b"done", calls=[call])
    assert await read(store, "abcdefg") == [TWO, TWO, EMPTY, ONE, TWO, EMPTY, EMPTY]
    assert (await store.load("a", OWNER, RequestId("r"))).response == b"done"
    assert await store.calls.names() == [call.name]
    await put(store, c=ONE, f=ONE)
    assert sorted([key async for page in store.pages() for key, _ in page]) == list("abcdef")


@pytest.mark.parametrize("states", [(TWO, TWO), (TWO, None), (None, None)], ids=["written", "read", "validated"])
async def test_a_late_commit_fails_after_the_lender_has_written(store, states):
    histories = {"changed": [ONE, TWO], "deleted": [ONE, EMPTY], "recreated": [ONE, EMPTY, ONE], "new": [None, ONE]}
    for key, (before, *later) in histories.items():
        if before:
            await put(store, **{key: before})
        commit = await begin(store, "a", [key])
        await store.revoke(commit.loans[0])
        for state in later:
            await put(store, **{key: state})
        if later[-1] == before and not isinstance(store.store, CellStore):
            continue  # what the commit has read is current, and only the cell knows that the loan is void
        with pytest.raises(Conflict, match="Nothing was saved"):
            await commit(*states)
        assert await read(store, ["a", key]) == [EMPTY, later[-1]]


@in_znodes
async def test_a_commit_and_a_validation_need_every_fence(store):
    for fence, state in itertools.product(["/owner", "/lender"], [ONE, None]):
        commit = await begin(store, "a", "b")
        await store.store.cell.delete(fence)
        with pytest.raises(Conflict):
            await commit(state, state)
        await store.revoke(commit.loans[0])
        await store.store.cell.create(fence)
    assert await read(store, "ab") == [EMPTY, EMPTY]


async def test_the_expiry_of_any_key_is_a_conflict(store):
    set_ttl(store, 3600)
    for expired, *states in itertools.product("ab", [TWO, None], [TWO, None]):
        await put(store, a=ONE, b=ONE)
        commit = await begin(store, "a", "b")
        await expire(store, expired)
        with pytest.raises(Conflict):
            await commit(*states)
        assert set(await read(store, "ab")) == {ONE, EMPTY}


async def test_a_stored_call_survives_a_validation_and_is_deleted_by_its_commit(store):
    call = new_call()
    await (await begin(store, "a", "b"))(None, None, calls=[call])
    first, second = [await store.load_for_call("a", OWNER, Delivery(call.name, 2)) for _ in range(2)]
    loan = await lend(store, "b")
    await first.validate([loan])
    assert await store.calls.names() == [call.name]
    await first.save(None, None, borrowed=[(loan, None)])
    with pytest.raises(Conflict):
        await second.save(None, None, borrowed=[(loan, ONE)])
    assert (await store.calls.names(), await store.read("b")) == ([], EMPTY)


async def test_a_validation_never_has_an_unknown_outcome(store, monkeypatch):
    def fail(*_arguments, **_keywords):
        raise ConnectionLoss("no reply")

    commit = await begin(store, "a", "bc")
    await commit(None, None, EMPTY)
    with monkeypatch.context() as patch:
        inner = store.store
        patch.setattr(*(inner.cell, "submit") if isinstance(inner, CellStore) else (inner.rows.database, "_send"), fail)
        with pytest.raises(NotApplied, match="could not be read") as raised:
            await commit(None, None, EMPTY)
    assert not isinstance(raised.value, Conflict)


@in_rows
async def test_a_validation_is_not_told_the_unknown_outcome_of_its_group(store):
    write, validation = await begin(store, "a", "b"), await begin(store, "c", "d")
    lose_reply(store, is_applied=False)
    outcomes = await asyncio.gather(write(ONE, ONE), validation(None, None), return_exceptions=True)
    assert [*map(type, outcomes)] == [OutcomeUnknown, Unavailable]


@in_znodes
@pytest.mark.parametrize("state", [None, ONE], ids=["call", "key"])
async def test_what_a_commit_has_stored_proves_it_once_its_receipt_is_gone(store, state):
    commit = await begin(store, "a", "b")
    lose_reply(store, is_applied=True, meanwhile=lambda: store.store.cell.delete(store.session_path))
    await commit(state, None, calls=[] if state else [new_call()])


@in_znodes
async def test_an_equal_state_does_not_prove_a_commit_whose_receipt_is_gone(store, other):
    async def take_over():
        await store.store.cell.delete(store.session_path)
        await put(other, a=ONE)

    lose_reply(store, is_applied=False, meanwhile=take_over)
    with pytest.raises(OutcomeUnknown):
        await put(store, a=ONE)


async def test_a_borrowed_key_proves_a_commit_whose_reply_was_lost(store):
    for own, state in [("a", None), ("a", EMPTY), (creation_key("/pay", "r"), None)]:
        await put(store, a=ONE, b=ONE)
        commit = await begin(store, own, "b")
        lose_reply(store, is_applied=True)
        await commit(state, TWO)
        assert await store.read("b") == TWO


@pytest.mark.parametrize("state", [EMPTY, TWO], ids=["deleted", "equal"])
async def test_the_same_change_by_the_lender_does_not_prove_a_commit(store, other, state):
    async def take_back():
        await store.revoke(commit.loans[1])
        await put(other, c=state)

    await put(store, b=ONE, c=ONE)
    commit = await begin(store, "a", "bc")
    lose_reply(store, is_applied=False, meanwhile=take_back)
    with pytest.raises(Conflict if isinstance(store.store, CellStore) else OutcomeUnknown):
        await commit(None, state, state)
    assert await store.read("b") == ONE


@in_znodes
async def test_a_commit_that_did_not_arrive_is_sent_again(store):
    for state in (ONE, TWO, EMPTY):
        commit = await begin(store, "a", "b")
        lose_reply(store, is_applied=False)
        await commit(state, state)
        assert await read(store, "ab") == [state, state]


@in_znodes
async def test_a_commit_that_counts_as_lost_is_rejected_when_it_arrives(store):
    """Only the receipt can reject it, because its call has run."""
    late, call = [], new_call()

    async def delay(commit):
        late.append(commit)
        raise ConnectionLoss("no reply")

    intercept_next_commit(store.store.cell, delay)
    await (await store.load("a", OWNER, None)).save(None, None, [call])
    assert await store.calls.replace(call.name, None)
    await late[0]()
    assert await store.calls.names() == []


async def test_an_instance_without_tables_advances_the_guards_once_there_are_tables(store, options, synod_cell):
    """Otherwise a transaction on a table would not notice that its query has another result."""
    await put(store, a=ONE)
    entry = await store.load("a", OWNER, None)
    async with opened(options, synod_cell, has_tables=True) as with_tables:
        before = await with_tables.committer.backend.queries.versions([guard_of("a")])
        await entry.save(TWO, None)
        assert await with_tables.committer.backend.queries.versions([guard_of("a")]) != before


@in_znodes
async def test_a_write_of_one_key_outlasts_other_writes_to_its_stamp(store, options, synod_cell):
    """Its handler cannot run again, and nothing that it has read has changed."""
    cell, left = store.store.cell, [True] * 3

    async def advance_stamps_first(commit):
        directory = f"{store.store.layout.root}/guards/{guard_of('a'):03x}"
        await cell.multi([SetData(f"{directory}/{name}", b"", -1) for name in await cell.children(directory)])
        reply = commit()
        if left and left.pop():
            intercept_next_commit(cell, advance_stamps_first)
        return await reply

    async with opened(options, synod_cell, has_tables=True):
        await put(store, a=ONE)
        intercept_next_commit(cell, advance_stamps_first)
        await put(store, a=TWO)
    assert (left, await store.read("a")) == ([], TWO)


@in_znodes
async def test_a_refused_commit_names_the_znode_and_the_cure(store):
    await put(store, a=ONE)
    await store.store.cell.set_acl(store.store.layout.key_path("a"), [ACL(PERM_READ, "world", "anyone")])
    with pytest.raises(NotApplied, match=r"Nothing was saved.*/a.*ACL"):
        await put(store, a=TWO)


@in_znodes
async def test_writes_continue_after_an_operator_has_deleted_all_znodes(store):
    await put(store, a=ONE)
    await store.store.cell.delete(store.store.layout.root, recursive=True)
    await put(store, b=ONE)
    assert await read(store, "ab") == [EMPTY, ONE]


@in_rows
async def test_a_commit_does_not_bring_back_a_row_that_was_cleaned_up(store):
    await put(store, b=ONE)
    commit = await begin(store, "a", "b")
    await put(store, b=EMPTY)
    await store.store.rows.delete_expired()
    with pytest.raises(Conflict):
        await commit(TWO, TWO)


async def test_a_commit_whose_reply_was_lost_is_never_applied_twice(store):
    """Its call runs before any second attempt, and its key may expire. A duplicate would bring the call back."""
    cases = itertools.product([None, ONE], [None, 3600], [None, EMPTY, TWO], [None, 7200], [False, True])
    for case in cases:
        before, ttl_before, after, ttl_after, expires = case
        key, call = str(case), new_call()

        async def run_call(key=key, call=call, expires=expires and ttl_after and after == TWO):
            assert await store.calls.replace(call.name, None)
            if expires:
                await expire(store, key)

        set_ttl(store, ttl_before)
        if before:
            await put(store, **{key: before})
        set_ttl(store, ttl_after)
        commit = await begin(store, "a", [key])
        lose_reply(store, is_applied=True, meanwhile=run_call)
        [outcome] = await asyncio.gather(commit(None, after, calls=[call]), return_exceptions=True)
        assert outcome is None or (isinstance(outcome, OutcomeUnknown) and not isinstance(store.store, CellStore)), case
        assert await store.calls.read([call.name]) == [], case


async def test_the_largest_commit_fits(store):
    """Each byte of these keys takes three in a path, and a new time to live names each path twice."""
    keys = [f"{number:02}".ljust(1024, "/") for number in range(32)]
    set_ttl(store, 3600)
    await put(store, **dict.fromkeys(keys, ONE))
    set_ttl(store, 7200)
    states = [b'{"a":"%s"}' % (b"x" * (16_384 - 8))] * 32
    calls = [new_call(CALL_BYTES_MAX // CALLS_MAX) for _ in range(CALLS_MAX)]
    commit = await begin(store, keys[0], keys[1:], RequestId("r", is_call=True))
    await commit(*states, response=b"x" * (80 << 10), calls=calls)
    assert await read(store, keys) == states
    assert len(await store.calls.names()) == CALLS_MAX
    await (await begin(store, keys[0], keys[1:]))(*[None] * 32)


@in_znodes
async def test_commits_share_a_batch_and_a_void_loan_fails_only_its_own(store):
    void = await begin(store, "a", "b")
    await store.revoke(void.loans[0])
    first, second, third = [await begin(store, *keys) for keys in ("cd", "ef", "gh")]
    await store.revoke(void.loans[0])  # a repeated revocation spares the newer loans
    sent = record(store.store.cell, "submit")
    await asyncio.gather(first(ONE, ONE), second(ONE, ONE))
    await third(None, None)
    assert [request.op for request in sent].count(OP_MULTI) == 1
    failed, saved = await asyncio.gather(void(ONE, ONE), third(ONE, ONE), return_exceptions=True)
    assert (type(failed), saved) == (Conflict, None)
    assert await read(store, "abcdefgh") == [EMPTY] * 2 + [ONE] * 6


@in_znodes
async def test_a_revocation_disturbs_neither_the_lock_nor_a_write_of_one_key(store):
    lock, successor = [synod.Lock(store.store.cell, "/shard", identifier=name) for name in ("zoë", "next")]
    await lock.acquire()
    waiting = asyncio.create_task(successor.acquire())
    async with asyncio.timeout(30):
        while len(await lock.contenders()) < 2:
            await asyncio.sleep(0.01)
        holder, lost = SimpleNamespace(fence=lambda: lock.holder_path), lock.lost
        entry = await store.load("a", holder, None)
        for state in (ONE, TWO):
            await store.revoke(await lend(store, "b", holder))
            await entry.save(state, None)
        assert (await lock.contenders(), lock.held, waiting.done()) == (["zoë", "next"], True, False)
        await store.store.cell.delete(lock.holder_path)
        await lost.wait()
        assert await waiting


@in_znodes
async def test_a_loan_follows_its_fence_through_a_handover(store):
    loan = await lend(store, "b", SimpleNamespace(fence=iter(["/released", "/lender"]).__next__))
    await (await store.load("a", OWNER, None)).save(None, None, borrowed=[(loan, ONE)])
    assert await store.read("b") == ONE
    with pytest.raises(NotApplied, match="taken over b"):
        await lend(store, "b", SimpleNamespace(fence=lambda: "/released"))


@in_znodes
async def test_a_full_quota_is_no_conflict_and_saves_no_key(store):
    await put(store, a=ONE)
    await store.store.quotas.change(store.store.layout.keys, entries_max=1, size_max=1 << 20)
    with pytest.raises(QuotaExceeded, match=r"bank is full.*Nothing was saved\. Delete records"):
        await (await begin(store, "a", "b"))(TWO, TWO)
    assert await read(store, "ab") == [ONE, EMPTY]


@in_rows
@pytest.mark.parametrize("before", [EMPTY, ONE], ids=["absent", "present"])
async def test_of_two_simultaneous_commits_with_write_skew_one_fails_without_a_deadlock(
    store, other, url, before, monkeypatch
):
    """A trigger stops each statement before its second row, until both statements wait."""
    import asyncpg

    sqlstates, explained = [], _postgres_commits._explained
    monkeypatch.setattr(
        _postgres_commits, "_explained", lambda error: sqlstates.append(error.sqlstate) or explained(error)
    )
    await put(store, a=before, b=before)
    commits = [await begin(store, *"ab"), await begin(other, *"ba")]
    gate = await asyncpg.connect(url)
    try:
        await gate.execute("""
            CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF current_setting('test.has_row', true) = 'yes' THEN PERFORM pg_advisory_xact_lock_shared(1); END IF;
                PERFORM set_config('test.has_row', 'yes', true);
                RETURN NEW;
            END $$;
            CREATE TRIGGER pause BEFORE INSERT ON synod_state FOR EACH ROW EXECUTE FUNCTION pause();
            SELECT pg_advisory_lock(1);
        """)
        both = asyncio.gather(*(commit(TWO, None) for commit in commits), return_exceptions=True)
        while not both.done() and await gate.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted") < 2:
            await asyncio.sleep(0.01)
    finally:
        await gate.close()
    [error] = filter(None, await both)
    assert (type(error), sqlstates) == (Conflict, ["22012"])
    assert set(await read(store, "ab")) == {before, TWO}


@in_rows
async def test_the_rows_of_absent_keys_are_invisible_and_are_cleaned_up(store, url):
    rows = store.store.rows
    await put(store, c=ONE)
    await (await begin(store, creation_key("/pay", "r"), "abc"))(None, ONE, None, EMPTY)
    assert sql(url, "SELECT key FROM synod_state ORDER BY key") == [("a",), ("b",), ("c",)]
    assert [row.key async for page in rows.pages(KEYS) for row in page] == ["a"]
    assert ((await rows.usage(KEYS)).entries, await rows.get("b"), await rows.get("c")) == (1, None, None)
    assert await rows.database.read(_WRITE_IDS, rows.name, [id_of("b"), id_of("c")]) == []
    commit = await begin(store, "a", "b")
    await rows.delete_expired()
    assert sql(url, "SELECT key FROM synod_state") == [("a",)]
    await commit(TWO, TWO)


@in_rows
async def test_a_renewal_extends_a_row_and_a_read_leaves_it_unchanged(store, url):
    set_ttl(store, 3600)
    await put(store, a=ONE, b=ONE, c=ONE)
    query = "SELECT expires_at, write_id, value FROM synod_state ORDER BY key"
    *read_before, renewed_before = sql(url, query)
    await (await begin(store, "a", "bc"))(None, None, ONE)
    *read_after, renewed_after = sql(url, query)
    assert read_after == read_before
    assert renewed_after[0] > renewed_before[0]


@in_rows
async def test_all_combinations_of_keys_share_one_statement(store):
    sent = record(store.store.rows.database, "write")
    for count in (1, 2, 3):
        for states in itertools.product([None, ONE, EMPTY], repeat=count):
            await (await begin(store, "a", "bcd"[:count]))(*states, TWO)
    assert len({statement for statement in sent if "INSERT" in statement}) == 1


@in_rows
async def test_a_transaction_fails_once_the_state_has_moved(store):
    commit = await begin(store, "a", "b")
    await store.store.rows.set_open(is_open=False)
    for state in (None, ONE):
        with pytest.raises(NotApplied):
            await commit(state, state)


def test_the_cause_of_an_error_claims_no_outcome():
    error = unsaved(NotApplied, "it failed", "Fix it.", retry=True, source=NotApplied("Nothing was sent."))
    assert str(error) == "it failed. Nothing was saved. Fix it. Retry the request. (Nothing was sent.)"
    assert cause_of(error) == "it failed (NotApplied). Fix it."
    assert cause_of(ValueError("other")) == "other"
