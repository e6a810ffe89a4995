"""Every test of this folder runs against a cell of synod, and in `make thorough` against Apache ZooKeeper as well.

ZooKeeper is the oracle: it shows that the tests expect the right answers. These change only when a test does.

There are two systems of three servers each, which all tests share. Each test uses a root of its own. A test that kills
a server starts it again before it ends.
"""

import contextlib
import itertools
import os
import threading
from collections.abc import Callable, Iterator, Sequence

import pytest
from interop_wire import BARRIER, CLOSE, CREATE, PATIENCE_S, SUPER, Wire, create
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError

from _peers import JVM, Peer, SynodCell, ZooKeeper, nudge
from _waiting import wait_for
from synod.core.tree import FEATURE_LEVEL

SESSION_TIMEOUT_MS_MIN = 1_000
SESSION_TIMEOUT_MS_MAX = 10_000
EXTENDED = (
    "-Dzookeeper.extendedTypesEnabled=true",
    "-Dzookeeper.enforceQuota=true",
    "-Dznode.container.checkIntervalMs=1000",
    f"-Dzookeeper.DigestAuthenticationProvider.superDigest={SUPER}",
)
"""What ZooKeeper has, and does not do unless it is told to: TTL znodes, hard quotas, a super user."""

_roots = itertools.count(1)


@pytest.fixture(scope="session")
def zookeeper(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """Start three servers of Apache ZooKeeper, with the session timeouts of the cell.

    The tests of `make test-all` that use it compare answers only. For them one server stands for all three: each takes seconds
    of a core to start.
    """
    directory = tmp_path_factory.mktemp("zookeeper")
    replicas = 3 if any(item.get_closest_marker("thorough") for item in request.session.items) else 1
    tick_ms = SESSION_TIMEOUT_MS_MIN // 2
    with ZooKeeper(directory, replicas, tick_ms=tick_ms, jvm=(*JVM, *EXTENDED)) as system:
        system.ports = system.ports * (3 // replicas)
        yield system


@pytest.fixture(scope="session")
def synod_cell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """Start a cell of three replicas."""
    settings = {
        "session.timeout_ms_min": SESSION_TIMEOUT_MS_MIN,
        "session.timeout_ms_max": SESSION_TIMEOUT_MS_MAX,
        "auth.operators": f'["digest:{SUPER}"]',
        "words": '["dump", "wchc", "wchp"]',
    }
    with SynodCell(tmp_path_factory.mktemp("synod"), settings=settings) as system:
        wait_for(lambda: all(system.status(number)["feature_level"] == FEATURE_LEVEL for number in range(3)))
        yield system


@pytest.fixture(
    params=[
        pytest.param("zookeeper", marks=[pytest.mark.requires("zookeeper"), pytest.mark.thorough]),
        pytest.param("synod"),
    ]
)
def system(request: pytest.FixtureRequest) -> Peer:
    """Each of the two systems in turn."""
    name = "zookeeper" if request.param == "zookeeper" else "synod_cell"
    peer: Peer = request.getfixturevalue(name)
    return peer


@pytest.fixture
def root() -> str:
    """A path that no other test uses."""
    return f"/test-{os.getpid()}-{next(_roots)}"


def asked(system: Peer, op: int, body: bytes) -> None:
    """Send one request in a session of its own. A session kept for the next request might have expired by then."""
    one = Wire(system.ports[0])
    one.ask(op, body)
    one.ask(CLOSE)
    one.drop()


@contextlib.contextmanager
def kept_awake(system: Peer) -> Iterator[None]:
    """Send requests in the background, since ZooKeeper may not answer the only client otherwise. See `nudge`."""
    done = threading.Event()
    nudging = threading.Thread(target=keep_nudging, args=(system.ports, done))
    if system.name == "ZooKeeper":
        nudging.start()
    try:
        yield
    finally:
        done.set()
        if nudging.ident is not None:
            nudging.join()


def keep_nudging(ports: Sequence[int], done: threading.Event) -> None:
    while not done.wait(2.0):
        for port in ports:
            with contextlib.suppress(OSError):
                nudge(port)


@pytest.fixture
def connect(system: Peer, root: str) -> Iterator[Callable[..., KazooClient]]:
    """Make started kazoo clients below this test's root. They use any server, or only `replica`."""
    clients: list[KazooClient] = []
    one_at_a_time = threading.Lock()
    asked(system, CREATE, create(root))

    def make(
        *, replica: int | None = None, hosts: str = "", timeout: float = 10.0, chroot: bool = True, **options
    ) -> KazooClient:
        with one_at_a_time:
            asked(system, *BARRIER)
        hosts = hosts or (system.hosts if replica is None else f"127.0.0.1:{system.ports[replica]}")
        client = KazooClient(hosts + (root if chroot else ""), timeout=timeout, **options)
        clients.append(client)
        client.start(timeout=PATIENCE_S)
        return client

    with kept_awake(system):
        yield make
        for client in clients:
            with contextlib.suppress(KazooTimeoutError):
                client.stop()
            client.close()


@pytest.fixture
def zk(connect: Callable[..., KazooClient]) -> KazooClient:
    """A started kazoo client."""
    return connect()


@pytest.fixture
def wire(system: Peer) -> Iterator[Callable[..., Wire]]:
    """Make connections without a client library: the test sends and receives frames."""
    wires: list[Wire] = []

    def make(replica: int = 0, **options) -> Wire:
        wires.append(Wire(system.ports[replica], **options))
        return wires[-1]

    yield make
    for one in wires:
        one.drop()
