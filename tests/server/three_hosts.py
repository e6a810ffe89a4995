"""Three hosts of a cell and a fourth with a client, each in a network namespace, known by name: a script.

Its argument is the line that makes the configs safe. Replicas listen on all addresses. It prints what a client sees; the
namespaces and the names go with this process.
"""

import ctypes
import os
import secrets
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.peers import format_replica

from _certificates import authority, replica_files
from _forks import Child, preload
from _tls import client_context, user_files
from synod.base import SynodError
from synod.certs import Request, issue, replica_uri
from synod.client import BlockingCell
from synod.tools.torment._namespaces import NetworkNamespaces, _ip

CLONE_NEWNS = 0x00020000
IDS = (1, 2, 3)


def name_hosts(directory: Path) -> None:
    """For this process and its children alone."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        raise SystemExit("there can be no namespace for the names")
    names = {"hosts": "127.0.0.1 localhost\n" + "".join(f"10.77.0.{i} db{i}.example.test\n" for i in IDS)}
    names["nsswitch.conf"] = "hosts: files\n"
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for name, text in names.items():
        (directory / name).write_text(text)
        subprocess.run(["mount", "--bind", directory / name, f"/etc/{name}"], check=True)


def configure(directory: Path, id_: int, cell_id: str, safe: str) -> Path:
    home = directory / f"db{id_}"
    files = replica_files(home, id_, cell_id=cell_id)  # and one that has the host's name, as clients want it
    request = Request("replica", "prod", "replica", uris=[replica_uri(cell_id, id_)], hosts=[f"db{id_}.example.test"])
    made = issue(request, signer=authority("ca"))
    files.cert.write_text(made.cert)
    files.key.write_text(made.key)
    peers = "".join(f'[[peers]]\nid = {i}\naddress = "db{i}.example.test:7101"\n' for i in IDS)
    every = "[::]" if id_ == 2 else "0.0.0.0"
    config = home / "synod.toml"
    config.write_text(
        f'id = {id_}\ncell_id = "{cell_id}"\ndata_dir = "data"\n{safe}\n'
        f'listen = {{ client = "{every}:2181", peer = "{every}:7101", http = "127.0.0.1:8101" }}\n{peers}'
    )
    format_replica(config)
    return config


def written(client: BlockingCell, value: bytes) -> bool:
    try:
        client.set("/a", value)
    except SynodError:
        return False
    return True


def main(directory: Path, safe: str) -> None:
    name_hosts(directory)
    spaces = NetworkNamespaces()
    spaces.lay(IDS)
    _ip("addr add 10.77.0.254/24 dev br0")
    for i in IDS:
        with spaces._within(i):
            _ip(f"addr add 10.77.0.{i}/24 dev v0")
    cell_id = secrets.token_hex(16)
    running = []
    try:
        for i in IDS:
            command = [sys.executable, "-m", "synod", "serve", configure(directory, i, cell_id, safe)]
            with (directory / f"log-{i}").open("w") as log:
                running.append(Child(command, preexec_fn=spaces.enter(i), stdout=log, stderr=log))
        tls = client_context(user_files(directory / "user")) if safe.startswith("tls") else None
        hosts = ",".join(f"db{i}.example.test:2181" for i in IDS)
        with BlockingCell(hosts, tls=tls, timeout=60) as client:
            client.create("/a", b"")
            print("written", flush=True)
            leader = next(i for i in IDS if f"replica {i} leads" in (directory / f"log-{i}").read_text())
            _ip(f"link set p{leader} down")
            while not written(client, b"2"):
                pass
            print("written without the leader", flush=True)
    finally:
        for process in running:
            process.kill()
            process.wait()
        sys.stderr.write(
            "".join((directory / f"log-{i}").read_text() for i in IDS if (directory / f"log-{i}").exists())
        )
        spaces.stop()


if __name__ == "__main__":
    preload()
    with tempfile.TemporaryDirectory(prefix="synod-hosts-") as made:
        main(Path(made), sys.argv[1])
    os._exit(0)
