"""PgBouncer for tests, in front of a server of `postgres_server`."""

import contextlib
import socket
import subprocess
import time
from pathlib import Path

from bench.peers import free_ports

from framework.state.state_databases import emptied


@contextlib.contextmanager
def pgbouncer(server, **settings):
    """Run PgBouncer with its defaults and these settings, and return its port on the loopback address."""
    [port] = free_ports(1)
    directory = Path(server)
    users, config, log = (directory / f"{port}.{name}" for name in ("users", "ini", "log"))
    users.write_text('"postgres" "hunter2"\n"ann@example" "hunter2"\n"plus" "a+b"\n"space" "a b"\n')
    own = {
        "listen_addr": "127.0.0.1",
        "listen_port": port,
        "unix_socket_dir": "",
        "auth_type": "trust",
        "auth_file": users,
    }
    lines = "".join(f"{name}={value}\n" for name, value in (own | settings).items())
    config.write_text(f"[databases]\npostgres=host={server} user=postgres\n[pgbouncer]\n{lines}")
    with log.open("w") as output:
        process = subprocess.Popen(["pgbouncer", config], user=directory.stat().st_uid, stderr=output)
    try:
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                break
            assert process.poll() is None, log.read_text()
            time.sleep(0.01)
        yield port
    finally:
        process.kill()
        process.wait()


MODES = {
    "transaction": {"pool_mode": "transaction"},
    "session": {"pool_mode": "session"},
    "lenient": {"pool_mode": "transaction", "ignore_startup_parameters": "statement_timeout,search_path"},
}


@contextlib.contextmanager
def empty_database(server, mode):
    """Yield the URL of an empty database behind PgBouncer in one of `MODES`."""
    with pgbouncer(server, **MODES[mode]) as port:
        yield emptied(f"postgresql://postgres@127.0.0.1:{port}/postgres")
