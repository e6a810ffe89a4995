"""Connects a session to the outside: sockets, clocks, credentials, forks, and the cell inside this process.

`_driver` runs a session on asyncio, with one connection and one timer. `_credentials` finds the cell and the login.
`_lease` tells a holder for how long its session is safe. Nothing here reads or writes a znode.
"""
