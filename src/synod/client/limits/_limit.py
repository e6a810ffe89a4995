"""Distributed rate limits: `Limit`, its queue of waiting calls, and the task that maintains its share.

The processes divide the limit among themselves (`_shares`). A call is served from its process's share, without a
round trip to the cell. The calls of one process are served in FIFO order.

A share ties up permits that other processes cannot use, which matters for a small limit such as five logins per hour.
For such a limit a process fetches only the permits for its waiting calls, and releases its share immediately; see
`_keeps_share`.

One znode records each process's share. An active process reads it once per second, and writes when its demand changes,
or after 2.5 seconds. While the limit is calm (`_lending`), a process also polls whenever it runs out of permits. Near
the rate, that can take two requests for each call. A process that has had no calls for two seconds releases its share, forgets
the limit, and causes no load. Its next `take` waits for two or three round trips.

A limit is small if its rate is at most 20 per second. Each call with a timeout then costs two reads and two writes, and
rejected calls reach the cell only about once per second. A process keeps a share of a small limit only if it is a
steady user: its calls have no timeout, have continued for ten seconds, or compete with processes that keep shares.

Start with `Limit.take` and `_serve`. `_keep` polls the znode once per second while there are calls.
"""

import asyncio
import contextlib
import logging
import math
from collections import deque
from dataclasses import dataclass, field, replace
from typing import Final, Literal, get_args
from weakref import WeakKeyDictionary, WeakValueDictionary

from synod.base import (
    SECOND,
    BadArguments,
    BadVersion,
    NoNode,
    NotApplied,
    SessionExpired,
    SynodError,
    hook,
)
from synod.client import _arguments as arguments
from synod.client._errors import Unavailable
from synod.client.connection._clock import clock_here, rng_here
from synod.client.znodes._background import start_task
from synod.client.znodes._waiting import FIRST_REPLY_S, RETRY_PAUSE_S, TRANSIENT_ERRORS
from synod.runtime.must_await import must_await
from synod.wire import validate_path
lazy from synod.client.znodes._client import Client

from ._ledger import KEEP_S, Ledger
from ._shares import Meter, Share
from ._znode import ANSWER_S, Commons, LedgerZnode

_log = logging.getLogger("synod.client")

WithoutCell = Literal["wait", "share", "refuse", "allow"]

LOOK_S: Final = 1.0
"""Seconds between two polls of the znode while there are calls."""

SOON_S: Final = 0.25
"""Seconds between two polls while this process is among the next ones that get a share."""

AT_ONCE_S: Final = 0.02
"""Minimum time in seconds between two polls."""

IDLE_S: Final = 2.0
"""Seconds after the last call when a process returns its share."""

LEAVE_S: Final = 0.5
"""Maximum time in seconds that a client that closes takes to tell a pause, and to give back a share."""

SMALL_RATE: Final = 20.0
"""Up to this rate, in permits per second, the cell can be asked for each permit."""

SMALL_BURST: Final = 10.0
"""Below this burst, shares that several copies keep would leave too few permits for the next call."""

STEADY_S: Final = 10.0
"""Seconds of uninterrupted use after which a copy keeps a share of a small limit, so that it can survive an outage."""

DIFFERS_S: Final = 60.0
"""Seconds for which the rate or burst may differ between copies, or between callers, before a warning is logged."""

_NAME_DIGITS: Final = 12


@dataclass
class _Client:
    """What the limits of one client share. A limit stays in `limits` only while it is referenced or was used recently."""

    limits: WeakValueDictionary[str, Limit] = field(default_factory=WeakValueDictionary)
    commons: Commons = field(default_factory=Commons)
    away_at: float = -math.inf  # when a limit last found that the cell does not respond


_clients: Final[WeakKeyDictionary[Client, _Client]] = WeakKeyDictionary()


class _Call:
    """A call that waits for permits."""

    __slots__ = ("answer", "is_probe", "number", "since", "timeout")

    def __init__(
        self, number: int, answer: asyncio.Future[None], since: float, timeout: float | None, *, is_probe: bool
    ) -> None:
        self.number = number
        self.answer = answer
        self.since = since
        self.timeout = timeout  # as the caller has given it
        self.is_probe = is_probe  # it waits only for one poll of the znode

    @property
    def is_granted(self) -> bool:
        """Whether it has its permits."""
        return self.answer.done() and not self.answer.cancelled() and self.answer.exception() is None


class Limit:
    """A rate limit that all processes of an application share. Create it with `Cell.limit`.

    In any T seconds, the processes together take at most `rate * T + burst` permits. Each process serves its callers in
    order of arrival. The larger the burst, the fewer calls need a round trip to the cell.

    A process that wants less than an equal share gets all that it wants, and the other processes divide the rest
    equally. Permits that were given back do not count toward the bound. The bound also holds in a network partition,
    unless you pass `"share"` or `"allow"` as `without_cell`.

    The processes may use less than the limit. A killed process keeps its share for ten seconds, while a process that
    closes its client releases its share immediately. Above the rate, calls with `timeout=0` use less of the limit than
    calls that wait. Calls that come within a tenth of the rate can make the processes fall back on their own shares, until
    the calls have been below the rate for some seconds. Each process also keeps some permits for itself, so calls can be
    refused in a burst that nearly empties the limit. Only one process at a time can fetch permits, so raise the burst if
    dozens of processes share the limit, or if a round trip to the cell takes tens of milliseconds.

    Make the burst at least a quarter of the rate, and large enough for three calls per process. With less than one call
    each, processes that exceed the rate take turns call by call, use less of the limit, and get unequal shares. An
    infrequent call with a short timeout may then be rejected every time. This applies only while the processes keep
    shares, so it does not affect slow per-user limits.

    The cleanup of Apache ZooKeeper can delete a limit that is used again just after its znode has expired. The limit then starts
    full: it allows one extra `burst`, and forgets a pause. For up to 9 s, processes may also use their old shares on top of the rate.

    A process that freezes after `take` sends its request late, so the API may see more requests in one second than the
    limit allows.

    Example:
        ```python
        limit = cell.limit("/limits/mail", rate=50)
        await limit.take()
        await send_mail()
        ```

    Args:
        cell: A connected client.
        path: The znode that the processes share. It is created if it is missing, and then expires when it is unused.
        rate: Permits per second, for all processes together.
        burst: The number of permits that accumulate while the limit is unused.
        without_cell: What happens once this process's share has expired while the cell is unreachable: `"wait"` grants
            nothing until the cell is back, `"refuse"` raises `Unavailable`, `"share"` keeps using the expired share,
            and `"allow"` stops limiting.
    """

    def __init__(self, cell: Client, path: str, *, rate: float, burst: float, without_cell: WithoutCell) -> None:
        self.path = path
        self.rate = rate
        self.burst = burst
        self.without_cell = without_cell
        self._cell = cell
        self._client = _clients.setdefault(cell, _Client())
        self._clock = clock_here()
        self._rng = rng_here()
        self._calls: deque[_Call] = deque()
        self._meter = Meter()
        self._share = Share(cell.draw_name()[:_NAME_DIGITS], rate, burst)
        self._lender = self._share.lender
        self._more = asyncio.Event()
        self._keeper: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._znode = LedgerZnode(cell, path, self._client.commons, self._share.start_over)
        self._is_listed = False  # the ledger may have an entry of this copy
        self._is_steady = False  # see `_keeps_share`
        self._streak_since = -math.inf  # since when calls have come without a break
        self._previous = (rate, burst)  # the values before the last change
        self._differs_since = self._differed_at = -math.inf
        self._used_at = -math.inf
        self._is_impatient = False  # the last call had a timeout of 0
        self._looked_at = -math.inf
        self._expected = 0  # permits that the next call is expected to ask for, once one of frequent calls was refused
        self._silent_since: float | None = None  # when the cell did not answer for the first time
        self._is_away = False  # the cell has not answered for ANSWER_S, and `_keep` still asks it

    # -- for callers ----------------------------------------------------------------------------------------

    @must_await
    async def take(self, n: int = 1, *, timeout: float | None = None) -> bool:  # noqa: ASYNC109 -- a limit, as of a lock
        """Wait for permits, and take them. A canceled call takes nothing.

        A small call does not overtake an earlier large call of the same process.

        With `timeout=0`, the call still waits for the cell to report the available permits: up to 2 seconds if the
        process has no share, and up to 0.25 seconds otherwise. During an outage, a process with frequent calls waits
        for the cell only once, and decides later calls immediately.

        Args:
            n: The number of permits, such as the tokens of a request to a language model. 1 by default.
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 takes only permits that are available
                now.

        Returns:
            True if the permits were taken, and False if the timeout passed first.

        Raises:
            BadArguments: `n` is less than 1 or more than the burst, or the znode is not a rate limit. Nothing was
                taken.
            Unavailable: The client is closed, or the cell is unreachable and `without_cell` is `"refuse"`. Nothing was
                taken.
            UserError: The call was tested for truth without `await`. Nothing was taken.
        """
        number = arguments.whole_number(n, "the number of permits")
        timeout = arguments.seconds_or_none(timeout)
        if number < 1:
            raise BadArguments(f"Rate limit {self.path}: n must be at least one permit, got {number}")
        if number > self.burst:
            raise self._too_many(number)
        self._check_client()
        now = self._now()
        self._meter.asked(number, now)
        self._lender.count_call(number, now)
        is_frequent = now - self._used_at <= IDLE_S
        self._used_at, self._is_impatient = now, timeout == 0
        if not is_frequent:
            self._is_steady, self._streak_since = False, now
        if timeout is None or (now - self._streak_since > STEADY_S and self.rate * IDLE_S >= 1):
            self._is_steady = True
        is_taken = (not self._calls and self._share.take(number, now)) or await self._wait(number, timeout, now)
        is_short = not is_taken or (timeout == 0 and self._expected > 0)
        self._expected = number if is_frequent and is_short else 0
        if is_taken and hook.sink is not None:
            hook.sink.measure("limit.permits", number, {"limit": self.path})
            hook.sink.measure("limit.wait", self._now() - now, {"limit": self.path})
        return is_taken

    async def _wait(self, number: int, timeout: float | None, now: float) -> bool:  # noqa: ASYNC109 -- as above
        """Wait in the queue; return whether the permits were taken."""
        may_be_free = self._may_be_free(number, now)
        has_share = self._keeps_share() and self._share.is_valid(now)
        is_probe = timeout == 0 and may_be_free and self._is_reachable() and not has_share
        call = _Call(number, asyncio.get_running_loop().create_future(), now, timeout, is_probe=is_probe)
        if timeout is not None and may_be_free and not self._is_cell_down():
            timeout = max(timeout, ANSWER_S if is_probe else FIRST_REPLY_S)
        self._calls.append(call)
        try:
            if is_probe or (timeout != 0 and not self._relies_on_share()) or self._keeper is None:
                self._look_soon()
            self._serve()
            if self._is_cell_down():
                await asyncio.sleep(0)  # otherwise a loop of calls that never wait would starve the client
            async with asyncio.timeout(timeout):
                await call.answer
        except TimeoutError:
            pass
        except asyncio.CancelledError:
            if call.is_granted:
                self._return(number)
            raise
        finally:
            if not call.is_granted:
                call.answer.cancel()  # it has no place in the queue any more
                self._serve()
        return call.is_granted

    def _may_be_free(self, number: int, now: float) -> bool:
        """Whether the ledger may have free permits that this copy does not have yet."""
        if self._relies_on_share():
            return now - self._looked_at > 2 * LOOK_S or self._share.spare >= 1
        seen, seen_at = self._share.seen
        is_stale = now - seen_at > LOOK_S
        return now >= self._share.paused_until and (is_stale or seen + self.rate * (now - seen_at) >= number)

    def _keeps_share(self) -> bool:
        """Whether this copy keeps its share between calls.

        It does if the limit is large, or if it is a steady user: its calls have no timeout, have come for `STEADY_S`
        without a break, or compete with other copies that keep shares.
        """
        return self._is_steady or self.rate > SMALL_RATE

    def _relies_on_share(self) -> bool:
        """Whether a call that finds no permit waits for this copy's own share, and does not fetch a free permit."""
        return self._keeps_share() and not self._lender.is_calm

    def _is_reachable(self) -> bool:
        return self._silent_since is None and self._cell.state == "connected"

    def _is_cell_down(self) -> bool:
        """Whether `without_cell` applies. A limit for a new user relies on what other limits have just found."""
        is_down = self._is_away or (self._now() - self._client.away_at < KEEP_S and self._cell.state != "connected")
        return is_down and not self._is_refused()

    def _is_refused(self) -> bool:
        """Whether the client has no session because the cell rejects its user. That is no outage."""
        return self._cell.state != "connected" and bool(self._cell.refusal)

    def pause(self, seconds: float) -> None:
        """Stop granting permits in all processes, for example after a 429 response with `Retry-After`.

        This process stops immediately, and the others within a second or two.

        During an outage, a pause still stops this process, even with `without_cell="allow"`. It does not reach the
        other processes if the client closes before the cell is back.

        Args:
            seconds: The length of the pause. A shorter pause does not end a longer one.

        Raises:
            BadArguments: `seconds` is negative, infinite or not a number.
            Unavailable: The client is closed.
        """
        seconds = arguments.seconds(seconds, "a pause")
        if not 0 <= seconds < math.inf:
            raise BadArguments(
                f"Rate limit {self.path}: a pause must be a non-negative number of seconds, got {seconds}"
            )
        self._check_client()
        self._share.pause(seconds, self._now())
        self._used_at = self._now()
        self._look_soon()

    def give_back(self, n: int = 1) -> None:
        """Return permits that you took but did not use. Any process can take them within about a second.

        Permits that you give back while the cell is unreachable may be lost.

        Args:
            n: The number of permits. 1 by default.

        Raises:
            BadArguments: `n` is negative or not an integer.
            Unavailable: The client is closed.
        """
        number = arguments.whole_number(n, "the number of permits")
        if number < 0:
            raise BadArguments(f"Rate limit {self.path}: cannot give back a negative number of permits, got {number}")
        self._check_client()
        self._return(number)

    def _return(self, number: int) -> None:
        self._share.give_back(number, self._now())
        self._serve()
        if self._share.returned and (self._keeper is None or not self._keeps_share()):
            self._look_soon()

    def _change(self, rate: float, burst: float) -> None:
        """Use another rate and burst from the next poll on."""
        _log.debug("limit %s: changed to rate=%g and burst=%g", self.path, rate, burst)
        if (rate, burst) == self._previous:
            self._note_difference(self.rate, self.burst)
        self._previous = self.rate, self.burst
        self.rate = self._share.rate = rate
        self.burst = self._share.burst = burst
        self._share.seen = math.inf, 0.0
        self._looked_at = -math.inf
        if self._keeper is not None:
            # `BlockingCell.limit` runs in the caller's thread.
            self._keeper.get_loop().call_soon_threadsafe(self._more.set)

    def _note_difference(self, rate: float, burst: float) -> None:
        """Warn once if other values stay in use for longer than a change of a setting takes."""
        now = self._now()
        if now - self._differed_at > KEEP_S:
            self._differs_since = now
        self._differed_at = now
        if now - self._differs_since > DIFFERS_S:
            self._differs_since = math.inf
            _log.warning(
                "limit %s has been used with different values for %g s, among them rate=%g and burst=%g. Unless a rollout is "
                "in progress, use the same values everywhere, or give each limit its own path",
                self.path,
                DIFFERS_S,
                rate,
                burst,
            )

    def _too_many(self, number: int) -> BadArguments:
        return BadArguments(
            f"Rate limit {self.path}: {number} permits are more than its burst of {self.burst:g}, so the call could "
            "never succeed. No permit was taken. Take fewer permits per call, or raise the burst in all processes."
        )

    # -- the queue ------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        """Serve the calls that wait, in order, and see to it that the next one is served in time."""
        if self._is_cell_down():
            self._decide_alone()
        now = self._now()
        while self._calls:
            call = self._calls[0]
            if not call.answer.done() and call.number > self.burst:  # the burst was lowered while it waited
                call.answer.set_exception(self._too_many(call.number))
            if not call.answer.done():
                if not self._share.take(call.number, now):
                    break
                call.answer.set_result(None)
            self._calls.popleft()
        self._lender.count_wait(self._share.portion.rate, now, self._calls[0].timeout if self._calls else 0)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._calls:
            is_in_the_way = self._share.is_crowded and self._share.portion.hold > 0
            if is_in_the_way or (self._is_listed and not self._keeps_share()):
                self._more.set()  # release the share
            return
        wait = self._share.ready_in(self._calls[0].number, now)
        if wait < math.inf:
            self._timer = asyncio.get_running_loop().call_later(wait, self._serve)
        if self._keeper is None or self._share.spare >= 1:
            self._look_soon()

    def _look_soon(self) -> None:
        self._more.set()
        if self._keeper is None:
            self._keeper = start_task(self._cell, "the upkeep of a rate limit", self._keep())
            self._keeper.add_done_callback(self._keeper_ended)

    def _keeper_ended(self, keeper: asyncio.Task[None]) -> None:
        """End the calls that a closing client has left waiting.

        It may cancel `_keep` before its first step, and calls may come while `_keep` tells a pause.
        """
        if keeper.cancelled():
            if self._keeper is keeper:
                self._keeper = None
            self._answer_all(self._closed())

    def _answer_all(self, error: Exception | None) -> None:
        """End the wait of all calls, with an error or without a limit."""
        calls, self._calls = self._calls, deque()
        self._lender.count_wait(self._share.portion.rate, self._now(), 0)
        for call in calls:
            if call.answer.done():
                continue
            if error is None:
                call.answer.set_result(None)
            else:
                call.answer.set_exception(error)

    def _check_client(self) -> None:
        self._cell.check_owner()
        if self._cell.is_closed:
            raise self._closed()

    def _closed(self) -> Unavailable:
        return Unavailable(f"Rate limit {self.path}: its client was closed. No permit was taken. Connect again.")

    def _now(self) -> float:
        return self._cell.now() / SECOND

    # -- the share of this copy -----------------------------------------------------------------------------

    async def _keep(self) -> None:
        """Look after the share as long as there are calls, then give it back."""
        try:
            while not self._cell.is_closed:
                self._more.clear()
                if self._has_to_look():
                    await self._try_to_look()
                self._serve()
                if self._calls:
                    self._share.spare = 0.0  # this look has taken what this copy may take now
                elif not self._needs_share_alone():
                    is_idle = self._now() - self._used_at > IDLE_S
                    if is_idle or not self._keeps_share():
                        self._more.clear()
                        await self._leave(ANSWER_S)
                    if is_idle and not self._calls and not self._share.owes_pause(self._now()):
                        break
                await self._rest()
        except asyncio.CancelledError:
            self._answer_all(self._closed())
            await self._tell_pause()
            raise
        except SynodError as error:
            self._answer_all(error)
        except Exception as error:  # the next call starts another task
            self._answer_all(error)
            raise
        else:
            self._answer_all(self._closed())
        finally:
            self._keeper = None
            self._is_away = False
            await self._leave(LEAVE_S)

    def _has_to_look(self) -> bool:
        has_news = self._share.returned > 0 or self._share.owes_pause(self._now())
        return bool(self._calls) or self._keeps_share() or has_news or not self._is_reachable()

    async def _rest(self) -> None:
        """Wait until the next poll."""
        wait = self._next_poll_s()
        await asyncio.sleep(self._poll_gap_s() if self._is_listed or self._keeps_share() else 0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait * self._rng.uniform(0.9, 1.1)):  # copies that began together drift apart
                await self._more.wait()

    def _poll_gap_s(self) -> float:
        """Return the least time between two polls. Only one write succeeds at a time, so many copies must each poll less."""
        return min(max(AT_ONCE_S, self._share.contention_s), SOON_S)

    def _next_poll_s(self) -> float:
        now = self._now()
        waits = [LOOK_S, self._share.wastes_in(now)]
        if self._share.is_next or self._silent_since is not None or any(call.is_probe for call in self._calls):
            waits.append(SOON_S)
        expects_loans = self._lender.is_calm and self._share.is_shared and self._keeps_share()
        if self._calls and expects_loans and now >= self._share.paused_until:
            waits.append(self._calls[0].number / self.rate)  # until the rate has brought its permits
        return min(waits)

    async def _try_to_look(self) -> None:
        """Poll the znode, or decide without the cell."""
        began = self._now()
        try:
            await self._look()
        except (*TRANSIENT_ERRORS, SessionExpired) as error:
            if self._cell.is_closed or self._is_refused() or not getattr(error, "passes", True):
                raise
            self._share.returned = 0.0  # much later they would come on top of a burst
            self._lender.forget_calls()
            if self._silent_since is None:
                self._silent_since = began
            if self._now() - self._silent_since >= ANSWER_S:
                self._is_away = True
                self._client.away_at = self._now()
                self._serve()
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            self._silent_since = None
            self._client.away_at = -math.inf
            self._is_away = self._share.is_alone = False
            self._looked_at = self._now()

    def _decide_alone(self) -> None:
        """Do what `without_cell` says, if the share cannot be used any more. With "wait", the calls stay queued."""
        if self._share.is_valid(self._now()):
            return
        if self.without_cell == "share":
            self._share.is_alone = True
        elif self.without_cell == "allow":
            if self._now() >= self._share.paused_until:
                self._answer_all(None)
        elif self.without_cell == "refuse":
            self._answer_all(
                Unavailable(
                    f"Rate limit {self.path}: the cell is not responding, and this process has no share of the limit. "
                    "No permit was taken. Try again later."
                )
            )

    def _needs_share_alone(self) -> bool:
        """Whether the cell is away, and this copy would wait for it without the share that it has."""
        if self._silent_since is None:
            return False
        if self.without_cell == "wait":
            return self._share.is_valid(self._now())
        return self.without_cell == "share" and self._share.portion.hold > 0

    async def _look(self) -> None:
        """Read the ledger, and write what this copy wants, until no other copy comes between."""
        while True:
            ledger, stat = await self._znode.read_or_create(self.rate, self.burst)
            now = self._now()
            if stat.version != self._znode.written_version and self.burst < SMALL_BURST:
                self._streak_since = now  # other copies use it as well
            calls = [call for call in self._calls if not call.answer.done()]
            first = calls[0].number if calls else 0
            waiting = sum(call.number for call in calls)
            if not first and now - self._used_at <= IDLE_S and self._relies_on_share():
                first = waiting = self._expected  # else a copy whose calls do not wait never gets its turn
            demand = self._meter.read(first, waiting, now)._replace(is_impatient=self._is_impatient)
            if not self._keeps_share():
                demand = demand._replace(want=0.0)
            if self._znode.has_overwritten:
                ledger = replace(ledger, free=0.0)  # the permits that were taken from the newer znode are not known
            clocks, stamp = self._znode.clocks(self._clock.wall_ms())
            new = self._share.plan(ledger, stat.version, demand, now, clocks=clocks, stamp=stamp)
            if self._share.differing is not None:
                self._note_difference(*self._share.differing)
            if new is None or await self._write(new, stat.version):
                break
            await asyncio.sleep(self._rng.random() * self._poll_gap_s())
        self._end_probes(calls)

    def _end_probes(self, calls: list[_Call]) -> None:
        """Reject the calls with `timeout=0` for which a poll has found no permits.

        If other copies hold permits of a calm limit, a call first gets the time that it would have with a share.
        """
        self._serve()
        grace_s = FIRST_REPLY_S if self._share.is_contested and self._lender.is_calm else 0.0
        for call in calls:
            if not call.answer.done():
                self._is_steady = self._is_steady or self._share.is_contested
                if call.is_probe and self._now() - call.since >= grace_s:
                    call.answer.set_exception(TimeoutError())
                    self._serve()  # a smaller call behind it may fit

    async def _write(self, ledger: Ledger, version: int) -> bool:
        """Write the ledger; False if another copy was faster."""
        self._is_listed = True
        try:
            stat = await self._znode.write(ledger, version)
        except BadVersion, NoNode:
            self._share.refused(self._now())
            return False
        except NotApplied:
            self._share.refused(self._now())
            raise
        except BaseException:  # the outcome is unknown, or the client is being closed
            self._share.unknown()
            raise
        if self._znode.has_overwritten:
            self._share.unknown()
            return False
        self._share.applied(stat.version, self._now())
        return True

    async def _tell_pause(self) -> None:
        """Write a pause that the other copies do not know of, before the client closes."""
        if self._share.owes_pause(self._now()) and self._cell.state == "connected":
            with contextlib.suppress(SynodError, TimeoutError):
                async with asyncio.timeout(LEAVE_S):
                    await self._look()

    async def _leave(self, within_s: float) -> None:
        """Give the share back. If that fails, the others take it when it has not been renewed for long enough."""
        if not self._is_listed and not self._share.returned:
            return
        if self._cell.state != "connected" or not self._znode.knows_clock:  # without the clock it never had a share
            self._share.forget()
            return
        with contextlib.suppress(SynodError, TimeoutError, ValueError):  # the znode may hold no limit any more
            async with asyncio.timeout(within_s):
                while True:
                    ledger, stat = await self._znode.read()
                    clocks, stamp = self._znode.clocks(self._clock.wall_ms())
                    new = self._share.release(ledger, stat.version, self._now(), clocks=clocks, stamp=stamp)
                    try:
                        if new is not None:
                            await self._znode.write(new, stat.version)
                    except BadVersion:
                        self._share.release_refused()
                    else:
                        self._is_listed = False
                        return
        self._share.forget()


def limit_of(cell: Client, path: str, *, rate: float, burst: float | None, without_cell: WithoutCell) -> Limit:
    """Return the limit of this client at a path. All callers get the same object, with the latest rate and burst.

    Raises:
        BadArguments: a wrong argument, or a `without_cell` that differs from an earlier call for the same path; nothing was done.
    """
    validate_path(path)
    rate = _number(rate, "rate")
    if not 0 < rate < math.inf:
        raise BadArguments(f"Rate limit {path}: rate must be more than 0 permits per second and finite, got {rate:g}")
    burst = max(1.0, rate) if burst is None else _number(burst, "burst")
    if not 1 <= burst < math.inf:
        raise BadArguments(f"Rate limit {path}: burst must be at least one permit and finite, got {burst:g}")
    if without_cell not in get_args(WithoutCell):
        raise BadArguments(
            f"Rate limit {path}: without_cell must be 'wait', 'refuse', 'share' or 'allow', got {without_cell!r}"
        )
    known = _clients.setdefault(cell, _Client()).limits
    limit = known.get(path)
    if limit is None:
        limit = known[path] = Limit(cell, path, rate=rate, burst=burst, without_cell=without_cell)
    elif limit.without_cell != without_cell:
        raise BadArguments(
            f"Rate limit {path}: this client already uses it with without_cell={limit.without_cell!r}. Use the same "
            "value everywhere, or use another path."
        )
    elif (limit.rate, limit.burst) != (rate, burst):
        limit._change(rate, burst)  # noqa: SLF001 -- callers change a limit through `Cell.limit`
    return limit


def _number(value: object, what: str) -> float:
    if isinstance(value, str | bytes | bool):
        raise BadArguments(f"{what} must be a number, got {value!r}")
    try:
        return float(value)  # type: ignore[arg-type]  # the mistake that this is for
    except TypeError, ValueError, OverflowError:
        raise BadArguments(f"{what} must be a number, got {value!r}") from None
