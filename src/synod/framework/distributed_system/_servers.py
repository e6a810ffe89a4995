"""What a system needs for nodes that are HTTP servers: its connections, and the instances of a service.

Both come from the web framework, so a system with named nodes does not import this module.
"""

from contextlib import AsyncExitStack

from synod.client import Cell
from synod.framework.http.transport import Discovery, Transport

from ._sender import HttpSender
from .backends import SystemOptions


class Servers:
    """The HTTP side of one system. Reads from URLs also work before `open`."""

    def __init__(self, options: SystemOptions) -> None:
        self._options = options
        self.sender = HttpSender(options.http, options.request_timeout, write_s_max=options.write_s_max)
        self.discovery: Discovery | None = None

    async def open(self, cell: Cell, closing: AsyncExitStack) -> None:
        """Find the instances of a service, and put the end of what this opens on `closing`."""
        options, nodes = self._options, self._options.nodes
        if options.owned:
            policy = options.policy or "round_robin"
            transport = Transport(cell, service=options.owned, policy=policy, http=options.http, seed=options.seed)
            self.sender = HttpSender(options.http, options.request_timeout, transport)
            closing.push_async_callback(self.sender.close)
        if nodes.service is not None:
            self.discovery = Discovery(cell, nodes.service, nodes.take_view, statistics=nodes.statistics)
            closing.push_async_callback(self.discovery.close)
            await self.discovery.start()
