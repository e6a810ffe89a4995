"""What every layer needs from the machine that it runs on. Unlike `base`, these modules do I/O. None is public.

- `platform` has what differs between Linux, macOS and Windows. Its Windows side calls `kernel32`.
- `forks` resets what a forked child has inherited.
- `child_imports` keeps a child of `multiprocessing` from serving while it imports the program.
- `files`, `compression` and `http_protocol` read input from outside, with limits.
- `durable` changes files so that they survive a power failure, and `full_disk` recognizes a lack of space.
- `pem` repairs a chain of certificates, or says which of them OpenSSL skips.
- `paths` tells a missing file from one that cannot be reached.
- `journal` gives log lines their priority in systemd's journal, and `log_writer` writes them without blocking.
- `resolver` looks up host names, and remembers their addresses.
- `libraries` and `uvicorn_internals` check the undocumented parts of other libraries that synod uses.
- `imports` calls a function when the program imports a library.
- `annotations` reads signatures and annotations, which Python evaluates late.
- `background` logs the failures of tasks that nobody awaits.
- `thread_pools` patches the standard library's pools, so that locks and transactions reach their jobs.
- `contexts` keeps synod's context variables out of new threads.
- `must_await` refuses the truth test of a coroutine that was not awaited.
- `listeners` lets a port close without losing a connection that it has just accepted.
- `own_address` decides which addresses belong to this machine.
- `socket_owners` asks Linux which account is at the other end of a loopback connection.
- `memory` reads the memory limit of a container, and recognizes a kill for lack of memory.
- `dates` converts timestamps of any year.
- `version` is the installed version of synod.

Import the module that you need. This file imports none of them, so that a client does not load uvicorn.
"""
