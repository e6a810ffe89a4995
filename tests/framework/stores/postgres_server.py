"""A PostgreSQL server for tests: Debian's or conda-forge's, in a directory of its own, reached by a Unix socket only."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

OPTIONS = {
    "listen_addresses": "",
    "fsync": "off",
    "max_connections": "50",
    "shared_buffers": "16MB",
    "autovacuum": "off",
}


def programs() -> Path | None:
    """The directory with `initdb` and `postgres`. Debian keeps them out of PATH, one directory for each version."""
    found = shutil.which("initdb")
    candidates = [Path(found)] if found else sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)
    return candidates[0].resolve().parent if candidates else None


def user() -> str | None:
    """The user who runs the server, which refuses root."""
    if os.geteuid():
        return None
    return "postgres" if any(entry.pw_name == "postgres" for entry in pwd.getpwall()) else "nobody"


@contextmanager
def server(**variables: str) -> Iterator[str]:
    """Run a server, and return the directory of its socket. The user `postgres` may do everything, without a password.

    Args:
        variables: for the server's environment.
    """
    at, owner = programs(), user()
    assert at is not None
    # Not below pytest's own directory: only root may enter that one, and a socket's path has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="synod-postgres-") as directory:
        if owner is not None:
            shutil.chown(directory, owner)
        data = f"{directory}/data"
        environment = {"PATH": os.environ["PATH"], "LC_ALL": "C"}
        subprocess.run(
            [at / "initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", data],
            user=owner, env=environment, cwd=directory, check=True, capture_output=True,
        )  # fmt: skip
        settings = [f"--{name}={value}" for name, value in {**OPTIONS, "unix_socket_directories": directory}.items()]
        with (Path(directory) / "log").open("wb") as log:
            process = subprocess.Popen(
                [at / "postgres", "-D", data, *settings],
                user=owner,
                env=environment | variables,
                cwd=directory,
                stdout=log,
                stderr=log,
            )
        try:
            ready = [at / "pg_isready", "--quiet", "--host", directory]
            while subprocess.run(ready, check=False, env=environment).returncode:
                assert process.poll() is None, (Path(directory) / "log").read_text()
            yield directory
        finally:
            process.send_signal(signal.SIGINT)  # also ends connections that a failed test has left open
            process.wait()
