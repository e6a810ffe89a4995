"""Rate limits that processes share.

`_limit` has the public class. `_shares` and `_lending` divide the rate among the processes, without I/O. The result is a
`_ledger`, which `_znode` stores in the cell.
"""
