"""The HTTP code that services and `DistributedSystem` share. Each folder imports only folders that are listed below it.

`transport`   the caller's side: `Transport` for httpx, discovery, retries, connection pools
`serving`     the server's side: the internal port of an instance or a worker, and the channel to `synod run`
`registry`    the znode path of a service, the application's version, and reports for the dashboard
`peers`       a small, fast HTTP client for internal ports, and request forwarding
`asgi`        ASGI types, request body buffering, problem responses, and the fencing token
"""
