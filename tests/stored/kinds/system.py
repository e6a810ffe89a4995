"""What a `DistributedSystem` stores: in its `data_dir`, and in a cell that it shares with others."""

import json
import signal
from collections import Counter, deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic

import synod
from _waiting import wait_for
from stored.sample import Kind

NODES = ["a", "b", "c"]

VALUES = {
    "integer": 2**70,
    "zero": 0,
    "float": 0.1,
    "whole float": 2.0,
    "false": False,
    "text": 'zoë 苹果 "\\\n\0',
    "empty text": "",
    "list": [1, [1.5, None], {}],
    "dict": {"z": 1, "a": {"b": []}},
    "like bytes": {"bytes": "AP8="},
    "bytes": b"\0\xff",
    "empty bytes": b"",
    "a/b é %2F": "an escaped key",
    "..": "a key of dots",
    17: "an integer as the key",
    b"\xff": "bytes as the key",
    "k" * 300: "a long key",
}

LONGEST_TTL_S = 10 * 365 * 86_400
"""The sample does not age, because lifetimes pause while its cell is stopped."""


def write(system, key, value):
    """Write as every release can."""
    assert system.process_request(synod.Request("write", key, value))


def write_values(system):
    for key, value in VALUES.items():
        write(system, key, "overwritten")
        write(system, key, value)
    write(system, "deleted", 1)
    write(system, "deleted", None)


def check_values(system):
    """`repr` also compares the types, and the order of a dict."""
    assert repr({key: system.read(key) for key in VALUES}) == repr(VALUES)
    assert dict(system.items()) == {str(key) if key == 17 else key: value for key, value in VALUES.items()}
    assert system.update("integer", lambda value: value + 1) == 2**70 + 1


def check_copies(system, names, key, value):
    wait_for(lambda: system.copies(key) == dict.fromkeys(names, value), f"each node's copy of {key}")


def refusal_of(function):
    try:
        function()
    except synod.UserError as error:
        return str(error)
    raise AssertionError("the call was not refused")


class ValuesInADataDir(Kind):
    since = "0.3.0"

    def write(self, sample):
        with synod.DistributedSystem(NODES, data_dir="values", join=False) as system:
            write_values(system)

    def check(self, sample):
        with synod.DistributedSystem(NODES, data_dir="values", join=False) as system:
            check_values(system)
            check_copies(system, NODES, "bytes", VALUES["bytes"])


class KilledSystem(Kind):
    """Its log ends with a session that still owns a lock, and since 0.4.0 the receipt of its direct writes."""

    since = "0.3.0"

    PROGRAM = """
import signal, synod
from stored.kinds.system import NODES, write_values

system = synod.DistributedSystem(NODES, namespace="shop/é", data_dir="killed", join=False)
write_values(system)
lock = system.get_lock("integer")
assert lock
signal.raise_signal(signal.SIGKILL)
"""

    def write(self, sample):
        sample.python("-c", self.PROGRAM, code=-signal.SIGKILL)

    def check(self, sample):
        with synod.DistributedSystem(NODES, namespace="shop/é", data_dir="killed", join=False) as system:
            check_values(system)
            assert not system.locks


class ChangedNodes(Kind):
    """The added name sorts first, so only `nodes.json` can tell which replica belongs to a name."""

    since = "0.5.0"

    def write(self, sample):
        with synod.DistributedSystem(["x", "y", "z"], data_dir="changed", join=False) as system:
            write(system, "before", 1)
            system.add_node("b")
            system.remove_node("y")
            write(system, "after", 2)

    def check(self, sample):
        with synod.DistributedSystem(["b", "x", "z"], data_dir="changed", join=False) as system:
            assert system.items() == [("after", 2), ("before", 1)]
            check_copies(system, ["b", "x", "z"], "after", 2)
            system.add_node("a")
            system.remove_node("x")
            check_copies(system, ["a", "b", "z"], "before", 1)


class ExpiredValue(Kind):
    """In a `data_dir`, a lifetime also passes between two runs."""

    since = "0.9.0"

    def write(self, sample):
        with synod.DistributedSystem(NODES, data_dir="expired", join=False) as system:
            system.write("permanent", 1)
            system.write("brief", 2, ttl_s=10)
            assert system.read("brief") == 2

    def check(self, sample):
        with synod.DistributedSystem(NODES, data_dir="expired", join=False) as system:
            wait_for(lambda: system.read("brief") is None, "the expiry")
            assert system.items() == [("permanent", 1)]


# -- in a shared cell, which comes last because it sets SYNOD_CELL -----------------------------------------------------


class ValuesWithLifetimes(Kind):
    """All values have the system's lifetime. Since 0.9.0, one value has its own."""

    since = "0.3.0"

    def open(self, sample):
        return synod.DistributedSystem(NODES, sample.cell, namespace="expiring", state_ttl_s=LONGEST_TTL_S)

    def export(self, sample):
        export = sample.synod("state", "system:expiring", "--export").stdout
        return sorted(map(json.loads, export.splitlines()), key=lambda row: row["key"])

    def write(self, sample):
        with self.open(sample) as system:
            write_values(system)
            if sample.is_since("0.9.0"):
                system.write("text", VALUES["text"], ttl_s=LONGEST_TTL_S // 2)
        sample.record("lifetimes", self.export(sample))

    def check(self, sample):
        with self.open(sample) as system:
            for row, recorded in zip(self.export(sample), sample.recorded("lifetimes"), strict=True):
                end, recorded_end = (datetime.fromisoformat(one.pop("expires_at")) for one in (row, recorded))
                assert row == recorded
                # An export gives a key that is overdue by the wall clock its whole lifetime again.
                assert end == recorded_end or recorded_end < datetime.now(UTC) < end
            check_values(system)


class StateOfFunctions(Kind):
    since = "0.3.0"

    def send(self, sample, request):
        def warehouse(request):
            item = synod.state()
            item.setdefault("deliveries", []).append(request.value)
            return item

        with synod.DistributedSystem([warehouse], sample.cell, namespace="warehouse", state=True) as system:
            return system.process_request(request).value

    def write(self, sample):
        self.send(sample, synod.Request("write", "sku/é", {"boxes": 5}))

    def check(self, sample):
        assert self.send(sample, synod.Request("write", "sku/é", 2)) == {"deliveries": [{"boxes": 5}, 2]}


class Tier(Enum):
    GOLD = "gold"


class Seat(pydantic.BaseModel):
    row: int
    price: Decimal


class Booking(pydantic.BaseModel):
    id: UUID | None = None
    tier: Tier | None = None
    seats: list[Seat] = []
    tags: set[str] = set()
    day: date | None = None
    doors: time | None = None
    length: timedelta | None = None
    paid_at: datetime | None = None
    rows: dict[int, tuple[int, str]] = {}


class Plan(pydantic.BaseModel):
    times: list[datetime] = []
    last: deque[int] = deque()
    counts: Counter[str] = Counter()


class TypedState(Kind):
    """A node function stores `value` as the state of a key."""

    namespace = value = None

    def send(self, sample, kind):
        def node(request):
            state = synod.state(type(self.value))
            if request.type == "write":
                for name, field in self.value:
                    setattr(state, name, field)
            return dict(state)

        with synod.DistributedSystem([node], sample.cell, namespace=self.namespace, state=True) as system:
            return system.process_request(synod.Request(kind, "key", 1)).value

    def write(self, sample):
        self.send(sample, "write")

    def check(self, sample):
        assert self.send(sample, "read") == dict(self.value)


class TypedStateOfFunctions(TypedState):
    since = "0.4.0"
    namespace = "bookings"
    value = Booking(
        id=UUID(int=17),
        tier=Tier.GOLD,
        seats=[Seat(row=3, price=Decimal("12345678901234567890.10"))],
        tags={"b", "a"},
        day=date(2024, 2, 29),
        doors=time(19, 30, 0, 5),
        length=timedelta(hours=2, microseconds=500),
        paid_at=datetime(2024, 1, 2, 3, 4, 5, 6, UTC),
        rows={3: (1, "aisle")},
    )


class DetailsOfFunctions(TypedState):
    """Equality overlooks a time's zone and a deque's bound, and `repr` does not."""

    since = "0.5.0"
    namespace = "plans"
    value = Plan(
        times=[datetime(2024, 1, 1, tzinfo=ZoneInfo(zone)) for zone in ("Europe/Berlin", "Europe/Paris", "Asia/Tokyo")],
        last=deque([1], 3),
        counts=Counter("aab"),
    )

    def check(self, sample):
        assert repr(self.send(sample, "read")) == repr(dict(self.value))


class Workers(Kind):
    """Workers that have stopped leave their values, and the registry as the mark of their namespace."""

    since = "0.11.0"

    def open(self, sample, **options):
        return synod.DistributedSystem(NODES, sample.cell, namespace="workers", **options)

    def add(self, sample, amount):
        def handler(request, system):
            return system.update(request.key, lambda total: (total or 0) + request.value)

        with self.open(sample, handler=handler) as system:
            return system.process_request(synod.Request("write", "total", amount)).value

    def write(self, sample):
        self.add(sample, 5)

    def check(self, sample):
        with self.open(sample) as system:
            assert "has had workers" in refusal_of(lambda: write(system, "total", 1))
        assert self.add(sample, 2) == 7
