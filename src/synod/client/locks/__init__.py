"""Locks, elections, and the claims of a job's scheduled runs.

To understand a lock, read `_lock` and then `connection/_lease`. `_claim` has the claims, and `_hold` is what locks, claims
and queue items have in common. The handling of rare races is kept apart, in `_lock_blocks`, `_self_deadlock` and
`_hold_reaper`.
"""
