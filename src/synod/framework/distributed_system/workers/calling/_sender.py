"""The entry to the caller's side: one `Sender` for each system, which gives each request its own `Attempts`."""

import asyncio
import math
from collections import Counter

from synod.framework.distributed_system.requests import RequestOutcome
from synod.framework.distributed_system.workers.common import Patience

from ._attempts import Attempts
from ._call import Call
from ._key_line import KeyLines
from ._pools import Pools


class Sender:
    """Sends the requests of one system, and has what they share.

    Attributes:
        requests: how many requests each worker was sent, by its label.
    """

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self.requests: Counter[str] = Counter()
        self._key_lines = KeyLines()

    async def send(self, call: Call) -> RequestOutcome:
        """Return the outcome of a request, or raise one of the errors of `process_request`.

        Under overload, a pool serves first the requests whose callers will still be waiting when they finish. So it must know
        each caller's `Patience`. A caller without a timeout can still give up by cancellation, as in `asyncio.wait_for`. After
        such a cancellation, the next requests are expected to be canceled after the same time.
        """
        now = asyncio.get_running_loop().time
        began = now()
        pool = self.pools.by_operation.get(call.head.path, self.pools.default)
        expected_s = pool.canceled_after_s if began < pool.canceled_until else math.inf
        patience = Patience(began, call.timeout or expected_s, outage_s=call.timeout or 0.0)
        try:
            return await Attempts(call, patience, pool, self.pools, self._key_lines, self.requests).run()
        except asyncio.CancelledError:
            pool.canceled_after_s = now() - began
            pool.canceled_until = now() + 2 * pool.canceled_after_s
            raise
