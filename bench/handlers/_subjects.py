"""The compared systems. Each has three workers, and none uses TLS. What they promise differs."""

import contextlib
import enum
import functools
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from ._isolation import require_isolation
from ._job import NODES, Job, Values, work
from ._processes import Program, find_process, free_port

if TYPE_CHECKING:
    import celery
    import redis


class Pool(enum.StrEnum):
    """How many calls a worker runs at once: one, or as many as the system's default settings allow."""

    SINGLE = "single"
    DEFAULT = "default"


class Subject(Protocol):
    """A running system. Its processes end with the namespace."""

    versions: dict[str, str]
    values: Values

    def call(self, job: Job, key: str | None, timeout_s: float) -> str:
        """Run a job, under the lock on `key` if there is one, and return the worker's name."""

    def kill_coordinator(self) -> None:
        """Send SIGKILL to the leader, scheduler or broker."""


def _start_workers(function: Callable[[Pool], None], pool: Pool, **variables: str) -> None:
    code = f"import {__name__} as subjects; subjects.{function.__qualname__}(subjects.Pool.{pool.name})"
    for node in NODES:
        Program(sys.executable, "-c", code, restart=True, NODE=node, **variables)


def _start_redis() -> Program:
    port = free_port()
    os.environ["REDIS_PORT"] = str(port)
    server = Program("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", restart=True)
    server.wait_for_port(port)
    return server


@functools.cache
def _redis_client() -> redis.Redis:
    import redis

    return redis.Redis("127.0.0.1", int(os.environ["REDIS_PORT"]))


def _redis_lock(key: str | None) -> contextlib.AbstractContextManager[object]:
    """This lock polls and expires, and is neither fair nor fenced."""
    return _redis_client().lock(f"lock:{key}", timeout=10, sleep=0.005) if key else contextlib.nullcontext()


class _RedisValues:
    """A `GET` and a `SET` stand for any change of a value. `INCR` would do without the function and its lock."""

    def read(self, key: str) -> int:
        return int(_redis_client().get(key))

    def write(self, key: str, value: int) -> None:
        _redis_client().set(key, value)


class _DaskValues:
    def read(self, key: str) -> int:
        from distributed import Variable

        return Variable(key).get()

    def write(self, key: str, value: int) -> None:
        from distributed import Variable

        Variable(key).set(value)


class Synod:
    """Three replicas that sync locks and values to disk. Locks are fenced, and survive the loss of any replica.

    The default pool has eight threads.
    """

    def __init__(self, pool: Pool) -> None:
        import synod

        self.versions = {"synod": synod.__version__}
        port = free_port()  # the replicas also take the next two, which are free in a new namespace
        self._cell = ",".join(f"127.0.0.1:{port + number}" for number in range(3))
        Program("synod", "up", "--client-port", port, "--data-dir", "cell").wait_for_port(port)
        _start_workers(Synod.serve, pool, CELL=self._cell)
        self._request = synod.Request
        self._system = synod.DistributedSystem(NODES, cell=self._cell, handler="remote")
        self.values = self._system

    @staticmethod
    def serve(pool: Pool) -> None:
        import synod

        def handler(request: synod.Request, system: synod.DistributedSystem) -> str:
            return work(request.value, request.key, system, node=node)

        node, limit = os.environ["NODE"], {"concurrency": 1} if pool is Pool.SINGLE else {}
        synod.DistributedSystem(NODES, cell=os.environ["CELL"], handler=handler, **limit).serve_forever()

    def call(self, job: Job, key: str | None, timeout_s: float) -> str:
        request = self._request("write" if key else "read", key or "any", job)
        outcome = self._system.process_request(request, timeout=timeout_s)
        if not outcome:
            raise TimeoutError(outcome.reason)
        return outcome.value

    def kill_coordinator(self) -> None:
        status = json.loads(subprocess.check_output(["synod", "status", "--json", "--cell", self._cell]))
        os.kill(find_process(f"replica-{status['leader']}/"), signal.SIGKILL)


class RayServe:
    """One node, the cheapest form of a cluster, which a handle calls over gRPC, without the HTTP proxy.

    A replica accepts five calls, which is the default: `max_ongoing_requests=1` is much slower. With the single pool, the
    caller queues 16 more, and refuses the rest. The locks and values are in the memory of one Redis server.
    """

    def __init__(self, pool: Pool) -> None:
        require_isolation()
        self.versions = {"Ray": version("ray")}
        self.values = _RedisValues()
        # Without this file, Ray asks the metadata addresses of clouds, even with its statistics off.
        (Path.home() / "ray_bootstrap_config.yaml").write_text("{}")
        os.environ.update(
            RAY_USAGE_STATS_ENABLED="0",
            RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # makes Ray use loopback
            RAY_AUTH_TOKEN=secrets.token_hex(32),
            RAY_SERVE_LOG_TO_STDERR="0",
            RAY_SERVE_USE_GRPC_BY_DEFAULT="1",
        )
        _start_redis()
        port = free_port()
        head = Program(
            *("ray", "start", "--head", "--node-ip-address=127.0.0.1", f"--port={port}", "--num-cpus=3"),
            *(f"--{name}-port=0" for name in ("min-worker", "max-worker", "dashboard-agent-listen")),
            *(f"--{name}-port={free_port()}" for name in ("ray-client-server", "dashboard")),
            *("--include-dashboard=false", "--disable-usage-stats", "--no-monitor", "--include-log-monitor=false"),
            *("--object-store-memory=200000000", f"--temp-dir={Path.cwd()}/r"),
        )
        import ray.serve  # it reads the variables above

        if head.process.wait(120):
            raise RuntimeError("Ray did not start")
        ray.init(f"127.0.0.1:{port}", log_to_driver=False)
        ray.serve.start(proxy_location="Disabled")
        limit = {"max_queued_requests": 16} if pool is Pool.SINGLE else {}
        deployment = ray.serve.deployment(num_replicas=3, logging_config={"enable_access_log": False}, **limit)
        replica = RayServe.SingleReplica if pool is Pool.SINGLE else RayServe.Replica
        self._handle = ray.serve.run(deployment(replica).bind(), route_prefix=None)

    class Replica:
        def __call__(self, job: Job, key: str | None) -> str:
            """Ray runs a plain method in a pool of threads."""
            from ray.serve import get_replica_context

            with _redis_lock(key):
                return work(job, key, _RedisValues(), node=NODES[get_replica_context().rank.rank % 3])

    class SingleReplica(Replica):
        async def __call__(self, job: Job, key: str | None) -> str:
            """This blocks the replica's event loop, so it runs one call at a time."""
            return super().__call__(job, key)

    def call(self, job: Job, key: str | None, timeout_s: float) -> str:
        response = self._handle.remote(job, key)
        try:
            return response.result(timeout_s=timeout_s)
        except TimeoutError:
            response.cancel()
            raise

    def kill_coordinator(self) -> None:
        os.kill(find_process("/gcs_server\0"), signal.SIGKILL)


class Dask:
    """Workers without nannies and profilers. The scheduler keeps the queue, the locks and the values in memory.

    The queue has no limit and no deadlines, so a caller cancels its call when it gives up. The default pool has a thread for
    each core.
    """

    def __init__(self, pool: Pool) -> None:
        self.versions = {"Dask": version("distributed")}
        self.values = _DaskValues()
        os.environ.update(
            DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED="False",
            DASK_DISTRIBUTED__ADMIN__SYSTEM_MONITOR__GIL__ENABLED="False",
        )
        port, local = free_port(), ["--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0"]
        self._scheduler = Program("dask", "scheduler", "--port", port, *local, restart=True)
        limit = ["--nthreads=1"] if pool is Pool.SINGLE else []
        for node in NODES:
            Program("dask", "worker", f"127.0.0.1:{port}", *limit, "--no-nanny", *local, restart=True, NODE=node)
        from distributed import Client

        self._scheduler.wait_for_port(port)
        self._client = Client(f"127.0.0.1:{port}")

    @staticmethod
    def task(job: Job, key: str | None) -> str:
        from distributed import Lock

        with Lock(key) if key else contextlib.nullcontext():
            return work(job, key, _DaskValues(), node=os.environ["NODE"])

    def call(self, job: Job, key: str | None, timeout_s: float) -> str:
        future = self._client.submit(Dask.task, job, key, pure=False)
        try:
            return future.result(timeout_s)
        except TimeoutError:
            future.cancel()
            raise

    def kill_coordinator(self) -> None:
        self._scheduler.process.kill()


class Celery:
    """One Redis server keeps the queue, the results, the locks and the values in memory.

    The single pool is Celery's solo pool, with late acknowledgment and no prefetching. The default pool forks a process for each
    core. It stalls with those two settings, so it has their defaults. A call expires after half of its timeout in the queue.
    """

    def __init__(self, pool: Pool) -> None:
        self._redis = _start_redis()
        _start_workers(Celery.serve, pool, C_FORCE_ROOT="1")
        self._task = self._define_task()
        self.values = _RedisValues()
        self.versions = {"Celery": version("celery"), "Redis": _redis_client().info()["redis_version"]}

    @staticmethod
    def _define_task() -> celery.Task:
        import celery

        url = f"redis://127.0.0.1:{os.environ['REDIS_PORT']}"
        app = celery.Celery(broker=url, backend=url)

        @app.task(name="task")
        def task(job: Job, key: str | None) -> str:
            with _redis_lock(key):
                return work(job, key, _RedisValues(), node=os.environ["NODE"])

        return task

    @staticmethod
    def serve(pool: Pool) -> None:
        app, options = Celery._define_task().app, ["--without-mingle", "--without-gossip"]
        if pool is Pool.SINGLE:
            app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)
            options += ["--pool=solo", "--concurrency=1"]
        app.worker_main(["worker", f"--hostname={os.environ['NODE']}@localhost", *options])

    def call(self, job: Job, key: str | None, timeout_s: float) -> str:
        return self._task.apply_async((job, key), expires=timeout_s / 2).get(timeout_s)

    def kill_coordinator(self) -> None:
        self._redis.process.kill()


OURS: Final = "synod"
PEERS: Final[dict[str, Callable[[Pool], Subject]]] = {"Ray Serve": RayServe, "Dask": Dask, "Celery": Celery}
SUBJECTS: Final = {OURS: Synod, **PEERS}
