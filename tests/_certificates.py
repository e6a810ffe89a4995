"""Real certificates for tests. Each CA is created once per process."""

from datetime import datetime
from functools import cache
from pathlib import Path

from synod.certs import Files, Pair, Request, issue, replica_uri

CELL_ID = "5eed" * 8


@cache
def authority(name: str) -> Pair:
    return issue(Request(name, "prod", "ca"), signer=None)


@cache
def _replica(id_: int, cell_id: str, signer: str, usage: str, days: int, begins: datetime | None) -> Pair:
    request = Request(
        f"replica-{id_}", "prod", usage, uris=[replica_uri(cell_id, id_)], hosts=["localhost", "127.0.0.1"]
    )
    return issue(request, signer=authority(signer), days=days, begins=begins)


def replica_files(
    directory: Path,
    id_: int = 1,
    *,
    cell_id: str = CELL_ID,
    signer: str = "ca",
    trusted: str = "ca",
    usage: str = "replica",
    days: int = 30,
    begins: datetime | None = None,
) -> Files:
    """Write what the machine of one replica has: certificate, key, and the authority that it believes."""
    directory.mkdir(parents=True, exist_ok=True)
    made = _replica(id_, cell_id, signer, usage, days, begins)
    files = Files(directory / "ca.pem", directory / "replica.pem", directory / "replica.key")
    files.ca.write_text(authority(trusted).cert)
    files.cert.write_text(made.cert)
    files.key.write_text(made.key)
    files.key.chmod(0o600)
    return files
