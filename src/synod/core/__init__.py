"""One replica without its process: consensus (`paxos`), the state machine (`tree`), the two joined (`replica`), and the log (`storage`).

Except for the file system behind `storage`, this code does no I/O, reads no clock and uses no third-party package. The server
and the simulator run the same classes. Start with `paxos`.
"""
