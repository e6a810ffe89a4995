"""Work on znodes that takes more than one request: transactions, watches, retries and cleanup.

`_transaction` and `_watch` are what `Cell.transaction` and `Cell.watch` return. Locks, rate limits and the recipes share
`_waiting`, `_directory` and `_background`. `_orphans` deletes what a canceled call has created.

This layer and those above it, up to `Cell`, know a client only as a `_client.Client`.
"""
