"""Makes a write depend on the locks of its caller, so that code that has lost a lock writes nothing more.

`_fences` knows which locks are around a caller, and `_lock_owner` who that caller is. `_fenced_writes` applies the fences
to a client's writes. The locks of `DistributedSystem` use the same fences, so this package knows no particular lock.
"""
