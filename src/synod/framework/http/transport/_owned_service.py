"""How `Transport` calls a `synod.Service`: a write goes to the owner of its key, and a read to the policy's pick.

The caller watches the same shard table as the instances, so a write needs no forwarding. If the table has just changed,
the receiving instance responds that it applied nothing, and the request is retried at the new owner.

A *fenced* service applies a write only once, however often it is sent with the same `Idempotency-Key`. So writes to
such a service get that header, and are retried if their connection breaks. If all instances *store responses*, as with
tables, any write is retried that has the caller's own `Idempotency-Key`.

Start with the table in `_retry`, which decides what follows each attempt. `OwnedService.send` carries that out.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from functools import cache, partial
from types import ModuleType
from typing import Any, Final
from urllib.parse import unquote

from synod.base import NoAuth, NoNode
from synod.client import Cell
from synod.framework.balance import Balancer, Endpoint, NoEndpoint, Outcome, Pick, View
from synod.framework.directory import ROOT, Directory
from synod.framework.http.asgi import (
    APPLIED_HEADER,
    SAFE_METHODS,
    UNAPPLIED,
    Problem,
    idempotency_key_of,
    lazy_timeout,
    rename_reserved_keys,
)
from synod.framework.http.peers import (
    CONNECT_S,
    FORWARD_HEADER,
    FUNCTIONS_PREFIX,
    INTERNAL_HEADER_PREFIX,
    MISDIRECTED,
    RESENT,
    Broken,
    InstanceMonitor,
    NotSent,
    PeerClient,
    PeerResponse,
    chain_header,
    own_chain,
    peer_of,
    prove_write_access,
)
from synod.framework.http.registry import service_path
from synod.framework.picking import Attempts, PolicyChoice, make_balancer, now_micros
from synod.framework.runs import GENERATED_KEY_PREFIX, is_creation_key

from ._balancers import result_of_lookup
from ._caller_reports import CallerReports
from ._outcomes import RequestProgress
from ._retry import Result, Situation, Step, next_step

REPEATED_BYTES_MAX: Final = 1 << 20
"""Maximum size of a request's body that is kept, so that the request can be sent again."""

PATIENCE_S: Final = 4.0
"""Maximum time for which a request that was not applied is sent again while the instances change. The time for which
an instance has had the request does not count: a run, and the wait behind one, may take minutes."""

AVOIDED_S: Final = 10.0
"""How long writes take a detour through other instances after a connection to their owner timed out. Each further attempt to
connect would delay a write by up to `CONNECT_S`."""

RETRY_S: Final = 0.05
"""Pause before the next attempt, unless the table changes earlier."""

_OF_LIBRARY: Final = frozenset({b"connection", b"transfer-encoding", b"keep-alive"})


class OwnedService:
    """A caller's client for one service whose instances own keys.

    Args:
        cell: a started client.
        service: the name of the service.
        policy: picks the instances for reads.
        seed: of the policy's random choices.
    """

    def __init__(self, cell: Cell, service: str, policy: PolicyChoice, *, seed: int | None) -> None:
        self.balancer: Balancer = make_balancer(policy, seed=seed)
        self.peer_client = PeerClient()
        self._name = service
        self.is_closed = False
        self._directory = Directory(cell, service, self._changed)
        self._avoided: dict[str, float] = {}  # by the instance's name: until when
        self._reports = CallerReports(cell, service, self.balancer.statistics)

    async def start(self) -> None:
        """Begin to follow the service."""
        await self._directory.start()
        self._reports.start()

    async def close(self) -> None:
        """Close every connection."""
        self.is_closed = True
        await self._reports.close()
        await self._directory.stop()
        await self.peer_client.aclose()

    def _changed(self) -> None:
        reachable = [instance for instance in self._directory.instances.values() if instance.address]
        endpoints = [  # an instance that drains is better than none
            Endpoint(instance.name, f"http://{instance.address}", max(1, round(instance.weight * 100)))
            for instance in [one for one in reachable if one.weight > 0] or reachable
        ]
        self.balancer.update(View.of(endpoints), now_micros())
        self._avoided = {name: until for name, until in self._avoided.items() if name in self._directory.instances}

    @property
    def has_instances(self) -> bool:
        """Whether any instance runs."""
        return bool(self._directory.instances)

    async def send(self, http: Any, request: Any, *, is_read: bool, affinity: bytes | None) -> tuple[Any, Pick, int]:  # noqa: ANN401 -- of either library
        """Send a request, and return its response, the pick, and the number of attempts.

        Args:
            http: the library that the request comes from.
            request: its request.
            is_read: whether it only reads.
            affinity: the caller's key for a policy that sends equal keys to one instance.
        """
        path = unquote(request.url.raw_path.partition(b"?")[0].decode())
        found = self._directory.rules.match_request(request.method, path)
        key = None if found is None else found[1]
        if is_read and request.method in SAFE_METHODS:  # a route with a mark writes
            is_read = key is None
        rounds = _Rounds(self, self._directory, key, is_read=is_read)
        outgoing = await _OutgoingRequest.of(http, request, needs_id=not is_read and self.is_checked(key))
        tried, now = rounds.attempts.tried, asyncio.get_running_loop().time()
        tried.update(name for name, until in self._avoided.items() if now < until)
        while True:
            rounds.begin(outgoing)
            if rounds.maybe_applied is not None and not rounds.is_deduplicated(outgoing):
                raise rounds.maybe_applied  # an instance has joined that might apply the write again
            try:
                pick = self._pick(key, tried, affinity)
            except NoEndpoint as none:
                if rounds.next_step(Result.NOT_SENT, outgoing, None) is Step.GIVE_UP:
                    raise rounds.maybe_applied or http.ConnectError(f"{self._name}: {none}", request=request) from none
                await self._changed_or_soon()
                tried.clear()
                continue
            if (response := await self._attempt(http, request, outgoing, rounds, pick)) is not None:
                return _response_of(http, response, outgoing), pick, rounds.count
            if key is not None or len(tried) >= len(self._directory.instances):
                await self._changed_or_soon()
                if key is None or len(tried) > 1:  # the others may reach an owner that refuses this caller
                    tried.clear()
            elif rounds.maybe_applied is not None:
                await self._changed_or_soon()  # an instance may keep responding with an error that settles nothing

    async def _attempt(
        self,
        http: Any,  # noqa: ANN401 -- of either library
        request: Any,  # noqa: ANN401 -- of either library
        outgoing: _OutgoingRequest,
        rounds: _Rounds,
        pick: Pick,
    ) -> PeerResponse | None:
        """Send a request once. Return the caller's response, or None for a retry, or raise the library's error."""
        name, is_read = pick.endpoint.name, rounds.is_read
        if (loss := rounds.loss_that_spares(name)) is not None:
            pick.done(Outcome.UNRELATED, now_micros())
            raise loss
        try:
            response = await outgoing.send(self.peer_client, self._directory, name, rounds.key, is_read=is_read)
        except NotSent as refused:
            result, failure = Result.NOT_SENT, http.ConnectError(str(refused), request=request)
            pick.done(Outcome.REFUSED, now_micros())
            rounds.attempts.tried.add(name)
            if isinstance(refused.__cause__, TimeoutError):
                self._avoided[name] = asyncio.get_running_loop().time() + AVOIDED_S
        except Broken as broken:
            is_late = isinstance(broken.__cause__, TimeoutError)
            result = Result.TIMED_OUT if is_late else Result.BROKEN
            failure = (http.ReadTimeout if is_late else http.ReadError)(str(broken), request=request)
            pick.done(rounds.note_loss(name, Outcome.TIMEOUT if is_late else Outcome.BROKEN, failure), now_micros())
            if rounds.next_step(result, outgoing, pick) is Step.FAIL:
                raise failure from broken
            if not is_read:
                outgoing.mark_as_resent()
        except BaseException as ended:
            # A write that its caller gives up may only have waited for its key.
            has_given_up = is_read and not rounds.attempts.losses and isinstance(ended, asyncio.CancelledError)
            pick.done(Outcome.CANCELLED if has_given_up else Outcome.UNRELATED, now_micros())
            raise
        else:
            if response.status == MISDIRECTED:
                rounds.excuse_attempt()
            result = _result_of(response)
            if rounds.next_step(result, outgoing, pick) is Step.RETURN:
                return response
            await outgoing.end(response)
            pick.done(Outcome.SUCCESS, now_micros())
            failure = http.ConnectError(f"{self._name}: no instance accepted the request", request=request)
        if rounds.next_step(result, outgoing, pick) is not Step.RETRY:  # discarding a response takes time
            raise rounds.maybe_applied or failure
        return None

    async def _changed_or_soon(self) -> None:
        """Wait until the table or the instances change, or for a moment."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETRY_S):
                await self._directory.changed()

    def is_checked(self, key: str | None) -> bool:
        """Whether the write has a key in a fenced service, whose store recognizes a retry."""
        return key is not None and self._directory.settings is not None and self._directory.settings.fenced

    def _pick(self, key: str | None, tried: set[str], affinity: bytes | None) -> Pick:
        """Pick the owner of the key, or an instance for a read. If the owner cannot be reached from here, others may reach it.

        Raises:
            NoEndpoint: there is none, or none that was not tried.
        """
        # The instance that gets a creation derives its key, so any one will do.
        owner = None if key is None or is_creation_key(key) else self._directory.owner_of(key)
        if owner is not None and owner.name not in tried:
            with contextlib.suppress(NoEndpoint):
                others = {name for name in self._directory.instances if name != owner.name}
                return self.balancer.pick(now_micros(), None, others)
        return self.balancer.pick(now_micros(), affinity, tried)


class _Rounds:
    """What the attempts of one request have found, and how much time is left for more.

    Attributes:
        count: of the attempts, including those that found no instance.
        maybe_applied: why an earlier attempt of a write may have been applied.
    """

    def __init__(self, service: OwnedService, directory: Directory, key: str | None, *, is_read: bool) -> None:
        self.key = key
        self.is_read = is_read
        self.attempts = Attempts()
        self.count = 0
        self.maybe_applied: Exception | None = None
        self._service = service
        self._directory = directory
        self._now = asyncio.get_running_loop().time
        self._began = self._now()
        self._until = self._began + PATIENCE_S
        self._lost: dict[str, Exception] = {}  # by the name of the instance
        self._are_responses_stored = not is_read  # by all instances, at the start of every attempt so far

    def begin(self, outgoing: _OutgoingRequest) -> None:
        """Start the next attempt."""
        self.count, self._began = self.count + 1, self._now()
        outgoing.progress.is_sent = self.maybe_applied is not None
        if outgoing.has_id:
            self._are_responses_stored &= all(entry.stores_responses for entry in self._directory.instances.values())

    def is_deduplicated(self, outgoing: _OutgoingRequest) -> bool:
        """Whether the write is applied only once, however often it is sent."""
        is_stored = self._are_responses_stored and outgoing.writes_by_method
        return outgoing.has_id and (is_stored or self._service.is_checked(self.key))

    def excuse_attempt(self) -> None:
        """Do not count the time of this attempt, which may have waited at an instance until its key moved."""
        self._until += self._now() - self._began

    def note_loss(self, name: str, outcome: Outcome, failure: Exception) -> Outcome:
        """Record an attempt without a response, which may have used the time up. Return the outcome for the balancer."""
        reported = self.attempts.record_loss(outcome)
        self.maybe_applied, self._lost[name] = None if self.is_read else failure, failure
        self._until = self._now() + PATIENCE_S
        if self.key is None:
            self.attempts.tried.add(name)
        return reported if self.is_read else outcome

    def loss_that_spares(self, name: str) -> Exception | None:
        """Return the latest error if the request has lost two instances, and this one is the last."""
        is_spared = len(self._lost) > 1 and self._directory.is_last_survivor(name, self._lost)
        return [*self._lost.values()][-1] if is_spared else None

    def next_step(self, result: Result, outgoing: _OutgoingRequest, pick: Pick | None) -> Step:
        """Return what follows an attempt."""
        situation = Situation(
            is_read=self.is_read,
            is_deduplicated=self.is_deduplicated(outgoing),
            is_in_doubt=self.maybe_applied is not None,
            is_repeatable=outgoing.is_repeatable,
            is_exhausted=self.attempts.is_exhausted,
            is_last_instance=pick is None or pick.is_last,
            is_overdue=self._now() > self._until,
            is_closed=self._service.is_closed,
        )
        return next_step(result, situation)


class _OutgoingRequest:
    """A request in its wire form, which may be sent several times."""

    def __init__(self, request: Any, headers: list[tuple[bytes, bytes]], body: Any, length: int | None) -> None:  # noqa: ANN401 -- of either library
        self._request = request
        self._length = length
        self._headers = headers
        self._body: Any = body
        self._monitor: InstanceMonitor | None = None
        self._timeouts = request.extensions.get("timeout") or {}
        self._is_streamed = not (body is None or isinstance(body, bytes))
        self.is_repeatable = True
        """Whether the whole body is still there: the library gives the parts of a stream once."""
        self.has_id = idempotency_key_of(headers) is not None  # instances ignore a blank header
        self.writes_by_method = request.method not in SAFE_METHODS
        """False for a GET that only its caller declares a write. Without a key, its response is not stored."""
        trace = request.extensions.get("trace")
        self.progress = trace if isinstance(trace, RequestProgress) else RequestProgress(is_traced=True)
        """Tells a `DistributedSystem`, whose time may be over at any moment, whether the request may have been applied."""
        self.progress.is_direct()

    @classmethod
    async def of(cls, http: Any, request: Any, *, needs_id: bool) -> _OutgoingRequest:  # noqa: ANN401 -- of either library
        """Read the body if it is there and small; else it is streamed, and sent once."""
        headers = []
        length = None
        for raw, value in request.headers.raw:  # the library's own look-ups take longer than all of this
            name = raw.lower()
            if name == b"content-length":
                length = int(value)
            elif name not in _OF_LIBRARY and not name.startswith(
                INTERNAL_HEADER_PREFIX
            ):  # it may be a stranger's, passed on
                if name == b"idempotency-key":
                    needs_id = False
                    headers += rename_reserved_keys([(name, value)])
                else:
                    headers.append((name, value))
        if chain := own_chain():
            headers.append(chain_header(chain))
        if isinstance(request.stream, http.ByteStream) and (length or 0) <= REPEATED_BYTES_MAX:
            body: Any = b"".join([part async for part in request.stream])
            if not body and length is None:
                body = None
            if needs_id:
                headers.append((b"idempotency-key", (GENERATED_KEY_PREFIX + secrets.token_hex(16)).encode()))
        else:
            body = request.stream
            headers.append((FORWARD_HEADER, b"yes"))
        return cls(request, headers, body, length)

    def mark_as_resent(self) -> None:
        """Tell the owner, in all further attempts, that a lost attempt may still arrive."""
        if RESENT not in self._headers:
            self._headers = [*self._headers, RESENT]

    async def _parts(self) -> AsyncIterator[bytes]:
        self.is_repeatable = False
        async for part in self._body:
            yield part

    async def send(
        self, peer_client: PeerClient, directory: Directory, name: str, key: str | None, *, is_read: bool
    ) -> PeerResponse:
        """Send the request to an instance, once. Call `end` with the response afterwards.

        Args:
            peer_client: the connections.
            directory: of the service.
            name: of the instance.
            key: that the request writes to. An instance that does not own it passes the request on.
            is_read: whether it changes nothing.

        Raises:
            NotSent: the instance has not processed it.
            Broken: the instance may have processed it.
        """
        instance = directory.instances.get(name)
        if instance is None:
            raise NotSent(f"{name} has left the service; nothing was sent")
        connect_s = self._timeouts.get("connect")
        headers = self._headers
        if key is not None and self._request.url.path.startswith(FUNCTIONS_PREFIX):
            with contextlib.suppress(Problem):  # the instance responds with the same refusal
                headers = [*headers, await prove_write_access(directory)]
        is_owner = key is not None and directory.owner_of(key) is instance
        if not self._is_streamed and not is_owner:
            # The instance may find a key that this caller does not see, as below the root path of its application.
            headers = [*headers, (FORWARD_HEADER, b"yes")]

        def sent(response: PeerResponse) -> None:
            # Only once, because the handler may be what stalls its owners.
            may_resend = is_owner and self.has_id and not self._is_streamed and not self.progress.is_sent
            self.progress.is_sent = True
            self._stop_monitor()
            self._monitor = InstanceMonitor(
                directory, name, lambda: response.give_up("is gone"), lambda: may_resend and not response.status
            )

        try:
            return await peer_client.request(
                peer_of(instance),
                self._request.method,
                self._request.url.raw_path,
                headers,
                self._parts() if self._is_streamed else self._body,
                length=self._length if self._is_streamed else None,
                is_write=not is_read,
                connect_s=CONNECT_S if connect_s is None else min(connect_s, CONNECT_S),
                answer_s=self._timeouts.get("read"),
                on_sent=sent,
            )
        except BaseException:
            self._stop_monitor()
            raise

    async def part(self, response: PeerResponse) -> bytes:
        """Return the next part of the response's body; nothing at its end.

        Raises:
            Broken: the connection was lost.
            TimeoutError: nothing came within the library's read timeout.
        """
        read_s = self._timeouts.get("read")
        return await (response.part() if read_s is None else lazy_timeout(read_s, response.part()))

    async def end(self, response: PeerResponse) -> None:
        """End the request; whatever is left of its response is not read."""
        self._stop_monitor()
        await response.aclose()

    def leave(self, response: PeerResponse) -> None:
        """End the request, and do not wait for the end of its upload."""
        self._stop_monitor()
        response.give_up("was left")

    def _stop_monitor(self) -> None:
        if self._monitor is not None:
            self._monitor.stop()
            self._monitor = None


def _result_of(response: PeerResponse) -> Result:
    """Tell the application's response from the instance's own errors, which alone have the `Synod-Applied` header."""
    if response.status in (MISDIRECTED, 503) and UNAPPLIED in response.headers:
        return Result.DECLINED
    return Result.PROBLEM if APPLIED_HEADER in dict(response.headers) else Result.RESPONSE


def _response_of(http: Any, response: PeerResponse, outgoing: _OutgoingRequest) -> Any:  # noqa: ANN401 -- of either library
    return http.Response(
        response.status,
        headers=response.headers,
        stream=_stream_class(http)(response, outgoing),
        extensions={"http_version": b"HTTP/1.1"},
    )


@cache
def _stream_class(http: ModuleType) -> Any:  # noqa: ANN401 -- a class made for either library
    base: Any = http.AsyncByteStream

    class ResponseStream(base):  # type: ignore[misc]  # the base is a value
        """A response's body. Closing it ends the request."""

        def __init__(self, response: PeerResponse, outgoing: _OutgoingRequest) -> None:
            self._response = response
            self._outgoing = outgoing

        async def __aiter__(self) -> AsyncIterator[bytes]:
            try:
                while part := await self._outgoing.part(self._response):
                    yield part
            except BaseException as failure:
                self._outgoing.leave(self._response)  # as the libraries do: a caller that fails or stops need not close
                if isinstance(failure, Broken):
                    raise http.ReadError(str(failure)) from failure
                if isinstance(failure, TimeoutError):
                    raise http.ReadTimeout("the response stalled before it was complete") from failure
                raise

        async def aclose(self) -> None:
            await self._outgoing.end(self._response)

    return ResponseStream


class OwnedServices:
    """Looks up which names belong to a `synod.Service`, and keeps an `OwnedService` for each of them.

    Args:
        cell: a started client.
        policy: picks the instances for reads.
        seed: of the policy's random choices.
    """

    def __init__(self, cell: Cell, policy: PolicyChoice, *, seed: int | None) -> None:
        self._cell = cell
        self._policy = policy
        self._seed = seed
        self._known: dict[str, OwnedService | None] = {}
        self._finding: dict[str, asyncio.Task[OwnedService | None]] = {}
        self._forgotten: set[str] = set()  # were no such service, before there were new ones
        self._changes = 0  # of the list of services, as far as they were noticed

    def is_known(self, service: str) -> bool:
        """Whether `get` can tell."""
        return service in self._known

    def get(self, service: str) -> OwnedService | None:
        """Return a service that was found, if it has instances; None for other services."""
        found = self._known.get(service)
        return found if found is not None and found.has_instances else None

    def get_empty(self, service: str) -> OwnedService | None:
        """Return a service that was found, also if it has no instance now."""
        return self._known.get(service)

    async def find(self, service: str) -> OwnedService | None:
        """Find out whether a service is one of these; afterwards `get` returns it."""
        if service in self._known:
            return self.get(service)
        return await result_of_lookup(self._begin_to_find(service))

    def finds_again(self, service: str) -> bool:
        """If this was no such service before, find out in the background whether it still is none, and return True."""
        if service in self._forgotten:
            self._begin_to_find(service)
        return service in self._forgotten

    def _begin_to_find(self, service: str) -> asyncio.Task[OwnedService | None]:
        finding = self._finding.get(service)
        if finding is None:
            finding = self._finding[service] = asyncio.get_running_loop().create_task(self._find(service))
            finding.add_done_callback(partial(self._found, service))
        return finding

    def _found(self, service: str, finding: asyncio.Task[OwnedService | None]) -> None:
        del self._finding[service]
        if not finding.cancelled() and finding.exception() is None and service in self._known:
            self._forgotten.discard(service)

    async def _find(self, service: str) -> OwnedService | None:
        service_path(service)
        changes = self._changes
        name = await self._name_of(service)
        if name is None:
            if changes == self._changes:
                self._known[service] = None
            else:
                self._forgotten.add(service)  # the watch may be used up, so no later change would be noticed
            return None
        owned = OwnedService(self._cell, name, self._policy, seed=self._seed)
        await owned.start()
        self._known[service] = owned
        return owned

    async def _name_of(self, service: str) -> str | None:
        """Return the service's name as its instances write it: URLs put hosts in lower case."""
        try:
            names = await self._cell.children(ROOT, watch=self._look_again)
        except NoAuth:
            return None
        except NoNode:
            if await self._cell.exists(ROOT, watch=self._look_again) is not None:
                self._look_again(None)  # it was created between the two reads
            return None
        if service in names:
            return service
        return next((name for name in names if name.casefold() == service.casefold()), None)

    def _look_again(self, _event: object) -> None:
        """Forget what was no such service: there are new ones."""
        self._changes += 1
        self._forgotten.update(name for name, owned in self._known.items() if owned is None)
        self._known = {name: owned for name, owned in self._known.items() if owned is not None}

    async def close(self) -> None:
        """Close every connection."""
        for finding in self._finding.values():
            finding.cancel()
        if self._finding:
            await asyncio.wait(self._finding.values())
        self._cell.unwatch(ROOT, self._look_again)
        known, self._known = self._known, {}
        for owned in known.values():
            if owned is not None:
                await owned.close()
