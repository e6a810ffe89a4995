"""The HTTP transport, for httpx2 and httpx: which instance gets a request, when it is repeated, and when it ends."""

import asyncio
import contextlib
import importlib
import inspect
import json
import subprocess
import sys
from collections import Counter

import httpx
import httpx2
import pytest

from client.client_systems import wait_until
from framework.http.transport.http_world import answer_of, instance_of
from synod.balance import HealthState, Outcome
from synod.base import UserError
from synod.framework.http.asgi import LOAD_HEADER
from synod.framework.http.registry import service_path
from synod.framework.http.transport._outcomes import MEANINGS
from synod.service import Registration, Transport


class Instances:
    """Three instances behind the library's own mock transport. Each responds or fails as the test says."""

    def __init__(self, http) -> None:
        self.http = http
        self.seen: list[tuple[str, str]] = []
        self.bodies: list[bytes] = []
        self.failures: dict[str, object] = {}
        self.hang: asyncio.Event | None = None
        self.breaks: Exception | None = None

    async def answer(self, request):
        name = request.url.host
        self.seen.append((name, request.method))
        if self.hang is not None:
            await self.hang.wait()
        failure = self.failures.get(name)
        if isinstance(failure, Exception):
            raise failure
        if isinstance(failure, int):
            return self.http.Response(failure)
        self.bodies.append(await request.aread())
        return self.http.Response(200, content=self.body(f"{name}:{request.url.path}?{request.url.query.decode()}"))

    async def body(self, text):
        """A body that arrives in two parts, as from a socket."""
        yield text[:3].encode()
        if self.breaks is not None:
            raise self.breaks
        yield text[3:].encode()

    def transport(self):
        return self.http.MockTransport(self.answer)


@pytest.fixture
async def world(http, cell, unique):
    """The instances, registered, and a client that finds them by name."""
    instances = Instances(http)
    registrations = [Registration(cell, unique, f"http://i{i}:80", instance=f"i{i}") for i in range(3)]
    for registration in registrations:
        await registration.start()
    transport = Transport(cell, http=http, inner=instances.transport(), seed=1)
    async with http.AsyncClient(mounts={"synod://": transport}, base_url=f"synod://{unique}") as client:
        instances.client = client
        instances.balancer = await transport.balancer(unique)
        instances.registrations = registrations
        yield instances
    for registration in registrations:
        await registration.close()


def states(world) -> dict[str, HealthState]:
    return {line.endpoint.name: line.state for line in world.balancer.statistics()}


def test_a_transport_is_of_the_kind_of_a_library_that_is_imported_lazily():
    program = """
import asyncio, synod
lazy import httpx

async def main():
    async with synod.local() as cell, synod.Transport(cell) as transport:
        assert isinstance(transport, httpx.AsyncBaseTransport)

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


async def test_a_transport_is_one_of_the_librarys_own_kind(http, cell):
    """Wrappers that retry or cache, such as httpx-retries, use only an instance of the library's class."""
    async with Transport(cell, http=http) as transport:
        assert isinstance(transport, http.AsyncBaseTransport)
        assert not isinstance(transport, http.BaseTransport)
        assert isinstance(transport, Transport)
        assert type(transport).__name__ == "Transport"


async def test_requests_find_instances_by_name_and_rotate(world):
    """`synod://service/path` reaches the instances in turn. Path, query and the Host header are unchanged."""
    answers = [await world.client.get("/items/1?a=b") for _ in range(6)]
    assert Counter(name for name, _ in world.seen) == {"i0": 2, "i1": 2, "i2": 2}
    assert answers[0].text.endswith(":/items/1?a=b")
    who = answers[0].extensions["synod"]
    assert who["address"] == f"http://{world.seen[0][0]}:80"
    assert (who["reason"], who["attempts"]) == ("healthy", 1)
    assert all(line.in_flight == 0 for line in world.balancer.statistics())


async def test_after_a_refused_connection_even_a_write_is_tried_elsewhere(still, world):
    """It cannot have been applied, so it is sent to the next instance with its body. The first one is ejected."""
    world.failures["i1"] = world.http.ConnectError("refused")
    for number in range(6):
        answer = await world.client.put("/x", content=b"body-%d" % number)
        assert answer.status_code == 200
    assert world.bodies == [b"body-%d" % number for number in range(6)]
    assert Counter(name for name, _ in world.seen)["i1"] == 1
    assert states(world)["i1"] is HealthState.EJECTED


@pytest.mark.parametrize("error", ["ReadTimeout", "ReadError", "RemoteProtocolError", "WriteError"])
async def test_a_write_that_may_have_been_applied_is_never_sent_again(world, error):
    """Its outcome is unknown. The caller gets the error, and can decide whether a repeat is harmless."""
    for i in range(3):
        world.failures[f"i{i}"] = getattr(world.http, error)("gone")
    with pytest.raises(getattr(world.http, error)):
        await world.client.put("/x", content=b"1")
    assert len(world.seen) == 1
    assert states(world)[world.seen[0][0]] is HealthState.EJECTED


@pytest.mark.parametrize("error", ["ReadTimeout", "ReadError"])
async def test_a_read_is_tried_elsewhere(world, error):
    """A failed read goes to another instance, and the first one is ejected. Of several slow instances only one is ejected."""
    world.failures["i0"] = world.failures["i1"] = getattr(world.http, error)("gone")
    answers = [await world.client.get("/x") for _ in range(4)]
    assert {answer.text for answer in answers} == {"i2:/x?"}
    assert Counter(states(world).values())[HealthState.EJECTED] == (1 if error == "ReadTimeout" else 2)
    assert states(world)["i2"] is HealthState.HEALTHY
    assert max(answer.extensions["synod"]["attempts"] for answer in answers) > 1


async def test_every_exception_of_the_library_has_one_meaning(http, cell, unique):
    """A write goes to the next instance only if it cannot have been applied, and if the next one may succeed."""
    kinds = [kind for _, kind in inspect.getmembers(http, inspect.isclass) if issubclass(kind, Exception)]
    async with contextlib.AsyncExitStack() as stack:
        for i in range(3):
            await stack.enter_async_context(Registration(cell, unique, f"http://i{i}:80"))
        for kind in kinds:
            instances = Instances(http)
            instances.failures = {f"i{i}": kind.__new__(kind) for i in range(3)}
            transport = Transport(cell, service=unique, http=http, inner=instances.transport())
            async with http.AsyncClient(transport=transport, base_url="http://x") as client:
                with pytest.raises(kind):
                    await client.put("/x")
            may_be_applied, outcome = MEANINGS[kind.__name__]
            assert len(instances.seen) == (3 if outcome is Outcome.REFUSED else 1), kind
            assert not (may_be_applied and len(instances.seen) > 1)


async def test_an_instance_that_sheds_load_does_not_attract_requests(world):
    """A 429 comes quickly, so a policy that goes by latency would prefer that instance."""
    world.failures["i0"] = 429
    for _ in range(200):
        await world.client.get("/x")
        if states(world)["i0"] is HealthState.EJECTED:
            break
    assert states(world) == {"i0": HealthState.EJECTED, "i1": HealthState.HEALTHY, "i2": HealthState.HEALTHY}


async def test_one_slow_url_ejects_one_instance(world):
    """A read of it is tried at three instances, but counts only against the first."""
    for i in range(3):
        world.failures[f"i{i}"] = world.http.ReadTimeout("slow")
    for _ in range(3):
        with pytest.raises(world.http.ReadTimeout):
            await world.client.get("/report")
    assert Counter(states(world).values())[HealthState.EJECTED] == 1


async def test_a_post_that_only_reads_can_say_so(world):
    """`extensions={"synod": {"read": True}}` says that a POST changes nothing, so that it may be repeated."""
    world.failures["i0"] = world.failures["i1"] = world.http.ReadTimeout("gone")
    for _ in range(3):
        answer = await world.client.post("/search", content=b"q", extensions={"synod": {"read": True}})
        assert answer.text == "i2:/search?"


async def test_reads_are_tried_three_times_and_no_more(world):
    """A request that makes instances fail must not reach all of them."""
    for i in range(3):
        world.failures[f"i{i}"] = world.http.ReadTimeout("gone")
    with pytest.raises(world.http.ReadTimeout):
        await world.client.get("/x")
    assert len(world.seen) == 3


async def test_a_service_without_instances_is_a_connect_error(world):
    """Nothing was sent. The library's own error says so, with the reason."""
    for i in range(3):
        world.failures[f"i{i}"] = world.http.ConnectError("refused")
    with pytest.raises(world.http.ConnectError, match="refused"):
        await world.client.put("/x")
    with pytest.raises(world.http.ConnectError, match="no instance of the service is registered"):
        await world.client.get("synod://nosuchservice/x")


async def test_five_5xx_eject_an_instance_and_4xx_do_not(world):
    """An instance that refuses requests works. One that fails several times in a row does not."""
    world.failures["i0"] = 423
    for _ in range(30):
        await world.client.get("/x")
    assert states(world)["i0"] is HealthState.HEALTHY
    world.failures["i0"] = 500
    for _ in range(15):
        await world.client.get("/x")
    assert states(world)["i0"] is HealthState.EJECTED


async def test_in_flight_ends_with_the_stream_and_not_with_the_headers(world):
    """A long body is load: the request is in flight until the response is closed, whether or not it was read to its end."""
    async with world.client.stream("GET", "/x"):
        assert sum(line.in_flight for line in world.balancer.statistics()) == 1
    assert sum(line.in_flight for line in world.balancer.statistics()) == 0


async def test_a_body_that_breaks_ejects_its_instance(world):
    """The connection breaks after the headers. The request is not repeated, as the caller has already read a part."""
    world.breaks = world.http.ReadError("gone")
    with pytest.raises(world.http.ReadError):
        await world.client.get("/x")
    assert len(world.seen) == 1
    assert states(world)[world.seen[0][0]] is HealthState.EJECTED
    assert [line.in_flight for line in world.balancer.statistics()] == [0, 0, 0]


async def test_a_cancelled_request_leaves_nothing_in_flight(world):
    """The request no longer counts as in flight, and does not count against the instance."""
    world.hang = asyncio.Event()
    task = asyncio.ensure_future(world.client.get("/x"))
    await wait_until(lambda: world.seen, "the request")
    assert sum(line.in_flight for line in world.balancer.statistics()) == 1
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert [line.in_flight for line in world.balancer.statistics()] == [0, 0, 0]
    assert set(states(world).values()) == {HealthState.HEALTHY}


async def test_draining_instances_get_no_new_requests(world):
    """An entry with weight 0 sends new requests to the other instances."""
    await world.registrations[0].drain()
    await wait_until(lambda: world.balancer.statistics()[0].endpoint.weight == 0, "the drain")
    for _ in range(10):
        await world.client.get("/x")
    assert Counter(name for name, _ in world.seen) == {"i1": 5, "i2": 5}


async def test_the_case_of_a_services_name_does_not_matter(http, cell, unique):
    """URLs have hosts in lower case. This also holds for a service that registers only after the first request to it."""
    instances = Instances(http)
    transport = Transport(cell, http=http, inner=instances.transport())
    async with http.AsyncClient(mounts={"synod://": transport}) as client:
        url = f"synod://Orders-{unique}/x"
        with pytest.raises(http.ConnectError):
            await client.get(url)
        async with Registration(cell, f"Orders-{unique}", "http://i0:80"):
            assert (await client.get(url)).text == "i0:/x?"
            async with Registration(cell, f"orders-{unique}", "http://i1:80"):
                assert (await client.get(url)).text == "i0:/x?"


@pytest.mark.parametrize(
    ("address", "location", "seen"),
    [
        ("http://i0:80", "http://SERVICE/items/?a=b#c", "synod://SERVICE/items/?a=b#c"),
        ("http://i0:8000", "http://i0:8000/items/", "synod://SERVICE/items/"),
        ("https://i0", "http://SERVICE/items/", "synod://SERVICE/items/"),
        ("http://i0/api", "/api/items/", "synod://SERVICE/items/"),
        ("http://i0/api", "http://i0/api/items/", "synod://SERVICE/items/"),
        ("http://i0/api", "http://SERVICE/api", "synod://SERVICE/"),
        ("http://i0/api", "/apis", "synod://SERVICE/apis"),
        ("http://i0/api", "?page=2", "synod://SERVICE/items?page=2"),
        ("http://i0/api", "http://i0/login", "http://i0/login"),
        ("http://i0", "//SERVICE//elsewhere/", "synod://SERVICE//elsewhere/"),
        ("http://i0", "http://SERVICE//elsewhere/", "synod://SERVICE//elsewhere/"),
        ("http://i0", "https://SERVICE/items/", "https://SERVICE/items/"),
        ("http://i0", "https://login.example/?next=http://SERVICE/", "https://login.example/?next=http://SERVICE/"),
        ("http://i0", "items/", "synod://SERVICE/items/"),
        ("http://i0", "http://[", "http://["),
    ],
)
async def test_urls_in_responses_point_to_the_service(address, location, seen, cell, unique):
    """URLs of an instance are rewritten to the service, as by a reverse proxy. All others are unchanged."""

    async def answer(request):
        assert request.url.path.startswith(httpx2.URL(address).path)
        return httpx2.Response(307, headers={"location": location.replace("SERVICE", unique)})

    transport = Transport(cell, http=httpx2, inner=httpx2.MockTransport(answer))
    async with (
        Registration(cell, unique, address),
        httpx2.AsyncClient(mounts={"synod://": transport}) as client,
    ):
        answered = await client.get(f"synod://{unique}/items")
    assert answered.headers["location"] == seen.replace("SERVICE", unique)


async def test_a_client_for_threads_is_refused(http, cell):
    """The error names the class that works in threads, and not a method that the caller has never heard of."""
    mounts = {"synod://": Transport(cell, http=http)}
    with pytest.raises(UserError, match="use DistributedSystem"):
        http.Client(mounts=mounts).get("synod://orders/")
    with pytest.raises(UserError, match="use DistributedSystem"), http.Client(mounts=mounts):
        pass


@pytest.mark.parametrize("header", ["location", "content-location"])
async def test_an_url_that_cannot_be_decoded_is_unchanged(header, http, cell, unique):
    """httpx raises for the host of such a URL. The caller of an applied write gets its response all the same."""
    answer = http.Response(201, headers={header: "http://xn--/"})
    transport = Transport(cell, http=http, inner=http.MockTransport(lambda _request: answer))
    async with (
        Registration(cell, unique, "http://i0"),
        http.AsyncClient(mounts={"synod://": transport}) as client,
    ):
        answered = await client.post(f"synod://{unique}/items")
    assert answered.headers[header] == "http://xn--/"


async def test_the_connect_timeout_limits_the_lookup_of_a_service(http, cell, unique, monkeypatch):
    """The cell may be unreachable at the first request to a service, which must still end with its own timeout."""

    async def start(_discovery):
        await asyncio.Event().wait()

    monkeypatch.setattr("synod.framework.http.transport._balancers.Discovery.start", start)
    async with http.AsyncClient(mounts={"synod://": Transport(cell, http=http)}) as client:
        with pytest.raises(http.ConnectTimeout, match="nothing was sent"):
            await client.get(f"synod://{unique}/", timeout=0.05)


async def test_the_path_of_an_instances_address_is_a_prefix(http, cell, unique):
    """It is put before the path of the request, whose quoted parts are unchanged."""
    instances = Instances(http)
    transport = Transport(cell, http=http, inner=instances.transport())
    async with (
        Registration(cell, unique, "http://i0:80/api/"),
        http.AsyncClient(mounts={"synod://": transport}) as client,
    ):
        assert (await client.get(f"synod://{unique}/a%2Fb?c=%20")).text == "i0:/api/a/b?c=%20"
        assert (await client.get(f"synod://{unique}")).text == "i0:/api/?"


async def test_an_address_that_cannot_be_used_hides_no_other(http, cell, unique):
    """Another program may register an address without a scheme, or half an address. Its requests go to the next instance."""
    addresses = [
        "10.0.0.7:8000",
        "http://[",
        "http://h:99999",
        "http://a..b",
        "http://" + "a" * 300,
        "http://\0",
        "",
        "x:",
    ]
    for number, address in enumerate([*addresses, "http://\u00fc" * 100, "http://" + "\u00fc" * 100]):
        entry = json.dumps({"address": address}).encode()
        await cell.create(f"{service_path(unique)}/odd{number}", entry, ephemeral=True, makepath=True)
    async with (
        instance_of(answer_of(200)) as one,
        Registration(cell, unique, one.url),
        http.AsyncClient(mounts={"synod://": Transport(cell, http=http)}) as client,
    ):
        for _ in range(24):
            assert (await client.put(f"synod://{unique}/x")).status_code == 200


async def test_an_instance_that_hangs_is_ejected_by_callers_deadlines(world):
    """`asyncio.timeout` cancels requests before the library's own timeout, and still counts against the instance."""
    world.hang = asyncio.Event()
    others = [line.endpoint.name for line in world.balancer.statistics()][1:]
    for _ in range(100):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.15):
                await world.client.get("/x")
        if HealthState.EJECTED in states(world).values():
            break
    world.hang.set()
    assert len(others) == 2
    assert Counter(states(world).values())[HealthState.EJECTED] == 1


async def test_reports_reach_the_policy(http, cell, unique):
    """`weighted` uses the load header of responses."""
    async with (
        Registration(cell, unique, "http://a:80", instance="a"),
        Registration(cell, unique, "http://b:80", instance="b"),
    ):

        async def answer(request):
            rate = 300 if request.url.host == "a" else 100
            return http.Response(200, headers={LOAD_HEADER: f"TEXT cpu_utilization=0.5, rps_fractional={rate}"})

        transport = Transport(cell, service=unique, policy="weighted", http=http, inner=http.MockTransport(answer))
        async with http.AsyncClient(transport=transport, base_url="http://whatever") as client:
            for _ in range(4):
                await client.get("/")
            rule = (await transport.balancer(unique)).rule
            assert {name: m._reported for name, m in rule._measured.items()} == {"a": 600.0, "b": 200.0}


async def test_an_unknown_policy_is_refused_at_once(cell):
    """The constructor raises, and not the first request."""
    with pytest.raises(UserError, match="no policy 'fastest'"):
        Transport(cell, policy="fastest")


def test_without_an_http_library_the_error_says_what_to_install(monkeypatch, cell):
    """The error is one sentence with the command to run."""

    def missing(name):
        raise ModuleNotFoundError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    with pytest.raises(UserError, match="pip install httpx2"):
        Transport(cell)


async def test_a_transport_serves_the_library_of_its_client(http, cell, unique):
    """If both are installed, the first request decides. A request of the other library is refused with instructions."""
    async with http.AsyncClient(mounts={"synod://": Transport(cell)}) as client:
        with pytest.raises(http.ConnectError, match="no instance of the service"):
            await client.get(f"synod://{unique}/", extensions={"synod": {"key": "text"}})
    other = httpx if http is httpx2 else httpx2
    async with http.AsyncClient(mounts={"synod://": Transport(cell, http=other)}) as client:
        with pytest.raises(UserError, match="this transport serves"):
            await client.get(f"synod://{unique}/")


@contextlib.asynccontextmanager
async def client_of(http, cell, name, *answers):
    """Yield a client of a service that has a real instance for each response, and those instances."""
    async with contextlib.AsyncExitStack() as closing:
        instances = [await closing.enter_async_context(instance_of(answer)) for answer in answers]
        for instance in instances:
            await closing.enter_async_context(Registration(cell, name, instance.url))
        async with http.AsyncClient(transport=Transport(cell, http=http), base_url=f"synod://{name}") as client:
            yield client, instances


FULL = answer_of(503, b"busy", synod_applied="no", retry_after="3")


async def test_a_full_instance_is_passed_over(http, cell, unique):
    async with client_of(http, cell, unique, FULL, answer_of(200)) as (client, (full, idle)):
        assert [(await client.post("/", content=b"x")).status_code for _ in range(4)] == [200] * 4
        assert [asked.body for asked in idle.seen] == [b"x"] * 4
        assert (bool(full.seen), full.connections) == (True, 1)


async def test_the_caller_gets_the_whole_response_if_all_instances_are_full(http, cell, unique):
    async with client_of(http, cell, unique, FULL, FULL) as (client, _), client.stream("PUT", "/") as response:
        assert (response.status_code, response.headers["retry-after"]) == (503, "3")
        assert b"".join([part async for part in response.aiter_raw()]) == b"busy"
        assert response.extensions["synod"]["attempts"] == 2


@pytest.mark.parametrize(("answer", "is_streamed"), [(answer_of(503), False), (answer_of(429), False), (FULL, True)])
async def test_a_plain_error_or_a_streamed_body_is_not_repeated(http, cell, unique, answer, is_streamed):
    """A plain 503 may come after the work, and a stream would be empty the second time."""

    async def stream():
        yield b"x"

    async with client_of(http, cell, unique, answer, answer) as (client, (one, two)):
        response = await client.post("/", content=stream() if is_streamed else b"x", headers={"content-length": "1"})
        assert (response.is_error, len(one.seen + two.seen)) == (True, 1)
