"""What a program that uses OpenTelemetry learns from synod, and that others pay nothing for it."""

import asyncio
import itertools
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest
from opentelemetry import baggage, context
from opentelemetry.metrics import NoOpMeter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from website import tables

import synod
from _docs import example, page, printed
from _waiting import wait_until
from synod.base import hook, measure, span
from synod.framework.http.transport._tracing import failed_attempt, observed
from synod.telemetry import _opentelemetry, find_telemetry
from synod.telemetry._metrics import METRICS
from synod.telemetry._opentelemetry import OpenTelemetry

PAGE = page("reference/metrics")


class Seen:
    """What an SDK has received."""

    def __init__(self, reader, spans):
        self._reader = reader
        self._spans = spans

    def points(self, name):
        """Attributes and value of each point of a metric; the value of a histogram is its count."""
        data = self._reader.get_metrics_data()
        metrics = [metric for scope in data.resource_metrics[0].scope_metrics for metric in scope.metrics]
        [found] = [metric for metric in metrics if metric.name == f"synod.{name}"] or [None]
        points = found.data.data_points if found else []
        return [(dict(point.attributes), getattr(point, "count", None) or point.value) for point in points]

    def spans(self):
        return {span.name: span for span in self._spans.get_finished_spans()}


@pytest.fixture
def seen(monkeypatch):
    reader, spans = InMemoryMetricReader(), InMemorySpanExporter()
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(spans))
    monkeypatch.setattr(
        hook, "sink", OpenTelemetry(MeterProvider([reader]).get_meter("synod"), tracers.get_tracer("synod"))
    )
    return Seen(reader, spans)


@pytest.fixture
def hosts():
    with synod.local() as cell:
        yield cell.hosts


async def test_a_client_tells_what_it_does(seen, hosts):
    """Operations with their errors, locks with their waits, limits with their permits, and no key anywhere."""
    async with synod.connect(hosts) as cell:
        await cell.create("/orders")
        with pytest.raises(synod.NodeExists):
            await cell.create("/orders")
        async with cell.lock("/locks/sku-17"):
            waiting = asyncio.create_task(cell.lock("/locks/sku-17").acquire(timeout=0.3))
            assert not await waiting
        assert await cell.limit("/limits/api", rate=10).take(3)
    operations = [attributes for attributes, _ in seen.points("client.operation.duration")]
    assert {"operation": "create"} in operations
    assert {"operation": "create", "error.type": "NodeExists"} in operations
    assert seen.points("lock.hold") == [({"namespace": "/locks"}, 1)]
    assert ({"namespace": "/locks", "error.type": "LockNotAcquired"}, 1) in seen.points("lock.wait")
    assert seen.points("limit.permits") == [({"limit": "/limits/api"}, 3)]
    waited = seen.spans()["wait for lock"]
    assert waited.end_time - waited.start_time >= 0.3e9
    for name, metric in METRICS.items():
        for attributes, _ in seen.points(name):
            assert attributes.keys() <= set(metric.attributes)
            assert not any("sku-17" in value for value in attributes.values())


async def test_a_lost_session_is_counted(seen, hosts):
    """With the lock that went with it."""
    async with synod.connect(hosts) as cell:
        lock = cell.lock("/locks/a")
        assert await lock.acquire()
        async with synod.connect(hosts, session=cell.session):
            pass
        await asyncio.wait_for(lock.lost.wait(), 30)
        await cell.wait_connected()
        await cell.exists("/")
    assert seen.points("client.sessions.expired") == [({}, 1)]
    assert seen.points("lock.lost") == [({"namespace": "/locks"}, 1)]


async def test_a_request_is_one_span_with_its_attempts(seen):
    """The outcome is that of the whole request."""

    async def send(failure):
        failed_attempt("a", ConnectionError())
        if failure is not None:
            raise failure
        return SimpleNamespace(status_code=200, extensions={"synod": {"endpoint": "b", "attempts": 2}})

    await observed("orders", sent := SimpleNamespace(headers={}), send(None))
    request = seen.spans()["request orders"]
    assert [(event.name, event.attributes["synod.instance"]) for event in request.events] == [("attempt failed", "a")]
    assert (request.attributes["synod.instance"], request.attributes["synod.attempts"]) == ("b", 2)
    assert request.kind.name == "CLIENT"
    assert f"-{request.context.trace_id:032x}-{request.context.span_id:016x}-" in sent.headers["traceparent"]
    with pytest.raises(TimeoutError):
        await observed("orders", sent, send(TimeoutError()))
    outcomes = {attributes["outcome"] for attributes, _ in seen.points("request.duration")}
    assert outcomes == {"2xx", "TimeoutError"}


def test_the_old_names_of_attributes_can_be_sent_too(monkeypatch, request):
    """Prometheus overwrites `job`, but dashboards for other systems may use it."""
    monkeypatch.setenv("SYNOD_OTEL_OLD_ATTRIBUTES", "1")
    seen = request.getfixturevalue("seen")
    measure("job.lateness", 1.5, job="nightly")
    assert seen.points("job.lateness") == [({"job": "nightly", "synod.job": "nightly"}, 1)]


def test_jobs_have_what_they_need(seen):
    """A run is the root of a trace, and its metrics are in the table."""
    with span("caller"), span("job nightly", is_root=True, due=5) as run:
        run.set(outcome="done")
        measure("job.duration", 1.5, job="nightly", outcome="done")
    job = seen.spans()["job nightly"]
    assert job.parent is None
    assert dict(job.attributes) == {"synod.due": 5, "synod.outcome": "done"}
    assert seen.points("job.duration") == [({"synod.job": "nightly", "outcome": "done"}, 1)]


def test_many_values_do_not_cost_memory(seen, monkeypatch):
    """Such as limits with an id in their path."""
    monkeypatch.setattr(_opentelemetry, "VALUES_MAX", 3)
    for number in range(10):
        measure("limit.permits", limit=f"/limits/{number}")
    assert len(seen.points("limit.permits")) == 4
    assert ({"limit": "other"}, 7) in seen.points("limit.permits")


def test_the_page_has_the_table_of_the_code():
    """Name, type, attributes and meaning of each metric."""
    rows = re.findall(
        r"^\| `synod\.([\w.]+)` \| (counter|gauge|histogram) \| (.*?)\| (.*) \|$", tables.metrics(), flags=re.MULTILINE
    )
    said = {name: (kind, tuple(re.findall("`(.*?)`", names)), what) for name, kind, names, what in rows}
    assert said == {name: (metric.kind, metric.attributes, metric.what) for name, metric in METRICS.items()}


def test_a_program_without_opentelemetry_loads_nothing():
    """synod waits for the program to import it, which the page's example then does."""
    code = example(PAGE, "telemetry-in-memory")
    before = (
        "import sys, synod\nfrom synod.base import hook\n"
        "with synod.local() as cell: cell.exists('/')\n"
        "print(hook.sink, 'opentelemetry' in sys.modules, 'synod.telemetry._opentelemetry' in sys.modules)\n"
    )
    done = subprocess.run([sys.executable, "-c", before + code], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["None False False", *printed(code)], done.stderr


def test_a_client_reports_to_an_opentelemetry_that_is_imported_after_it_has_connected():
    program = """
import synod
lazy from opentelemetry import metrics
lazy from opentelemetry.sdk.metrics import MeterProvider, export
with synod.local() as cell:
    cell.exists("/")
    metrics.set_meter_provider(MeterProvider([reader := export.InMemoryMetricReader()]))
    cell.exists("/")
print(reader.get_metrics_data().to_json())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "client.operation.duration" in done.stdout, done.stderr


def test_an_old_opentelemetry_does_not_keep_a_program_from_connecting(monkeypatch):
    """Before 1.30, a meter does not know the bounds of a histogram. The program gets no telemetry then."""
    monkeypatch.setattr(hook, "sink", None)
    monkeypatch.setattr(NoOpMeter, "create_histogram", lambda self, name, unit="", description="": None)
    monkeypatch.setattr(_opentelemetry.metrics, "get_meter", lambda *_: NoOpMeter("synod"))
    find_telemetry()
    assert hook.sink is None


@pytest.mark.parametrize("error", [ValueError("no paper"), synod.LockLost("a lock of the job's own")])
async def test_a_run_of_a_job_is_measured(hosts, seen, error):
    """Also one that fails. The run is a trace of its own."""
    ran = asyncio.Event()

    @synod.every(1, name="report")
    async def report():
        ran.set()
        raise error

    async with synod.Jobs("telemetry", report, cell=hosts):
        await ran.wait()
    assert [attributes for attributes, _ in seen.points("job.duration")] == [
        {"synod.job": "report", "outcome": "failed"}
    ]
    assert [attributes for attributes, _ in seen.points("job.lateness")] == [{"synod.job": "report"}]
    found = seen.spans()["job report"]
    assert found.parent is None
    assert (found.attributes["synod.start"], found.attributes["synod.outcome"]) == (1, "failed")


async def test_a_clock_that_is_behind_is_measured(synod_cell, seen):
    """The SDK drops a value below 0 of a histogram, with a warning."""
    synod_cell.local.advance_clock(30)
    async with (
        synod.Jobs("telemetry", synod.cron("@yearly", name="report")(lambda: None)),
        synod_cell.connect() as cell,
    ):
        await wait_until(lambda: cell.exists("/jobs/telemetry/.members"), "the comparison of the clocks")
    assert seen.points("clock.offset") == [({}, 1)]


@pytest.mark.parametrize("kind", ["read", "write"])
def test_a_trace_continues_in_a_systems_handler(seen, hosts, kind):
    """The handler runs in another thread, and only the request's head connects it to its caller."""

    def handler(_request, _system):
        with span("inside"):
            return baggage.get_baggage("customer")

    with synod.DistributedSystem(["a", "b", "c"], hosts, handler=handler) as system, span("route"):
        attached = context.attach(baggage.set_baggage("customer", "ann"))
        assert system.process_request(synod.Request(kind, "k")).value == "ann"
        context.detach(attached)
    chain = [seen.spans()[name] for name in ("route", "process_request", "handler", "inside")]
    for parent, child in itertools.pairwise(chain):
        assert (child.context.trace_id, child.parent.span_id) == (parent.context.trace_id, parent.context.span_id)
    assert [each.kind.name for each in chain[1:3]] == ["CLIENT", "SERVER"]
