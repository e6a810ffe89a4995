"""The client for sync code, which runs the asyncio client on an event loop in a background thread.

`_cell`, `_lock`, `_claim` and `_limit` each wrap their asyncio twin. `_threads` runs the loop, and the other modules make it
safe under signals, greenlets, uWSGI and the exit of the process.
"""
