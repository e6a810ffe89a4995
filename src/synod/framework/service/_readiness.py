"""The response to `/.synod/ready`, which load balancers use as a health check."""

from __future__ import annotations

from ._asgi import Send
from ._joining import InstanceLifecycle
from ._supervised import supervisor


async def respond_to_health_check(lifecycle: InstanceLifecycle, send: Send) -> None:
    """Respond with 200 if this instance can serve all keys, else with 503. The first check makes the instance join."""
    lifecycle.begin()
    ownership = None if lifecycle.instance is None else lifecycle.instance.ownership
    is_ready = ownership is not None and ownership.is_ready and not supervisor.is_leaving
    if ownership is not None and ownership.is_drained and not supervisor.is_there:
        is_ready = False  # a load balancer then leaves this instance out; under `synod run`, others share its port
    await send({"type": "http.response.start", "status": 200 if is_ready else 503, "headers": []})
    await send({"type": "http.response.body", "body": b"ready\n" if is_ready else b"not ready\n"})
