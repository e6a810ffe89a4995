"""ZooKeeper's protocol as the client speaks it, without I/O: time and randomness are arguments.

`_session` is the state machine, which takes requests and bytes, and returns bytes and events. The other modules are its
parts, such as `_keepalive`, which computes the lease on which locks rely.
"""
