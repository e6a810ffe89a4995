"""The certificates of a run with `--tls`, which are rotated repeatedly during the run.

`Certificates` holds the CA, and writes the files of each replica and of the clients; `_renewals` decides when.
"""

import ssl
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from synod.certs import Files, Pair, Request, issue, replica_uri
from synod.runtime.durable import write_file

from ._network import CLIENTS

CELL: Final = "torment"
OPERATOR: Final = "operator"
SUBJECT: Final = f"CN={OPERATOR},O={CELL}"
"""The subject of the clients' certificate, which the configs name as an operator."""

BEGINS: Final = datetime(1970, 1, 1, tzinfo=UTC)
DAYS: Final = 100 * 365
"""Validity from 1970 on, because the replicas' clocks jump by years, and a replica with an expired certificate
stops."""


class Certificates:
    """The CA of a run, and the files that it has issued.

    Args:
        hosts: for each replica, the addresses at which clients reach it.
    """

    def __init__(self, directory: Path, cell_id: str, hosts: Mapping[int, Sequence[str]]) -> None:
        self.ids = tuple(hosts)
        self.newest: dict[int, bytes] = {}
        """The certificate that each replica should present."""
        self._directory = directory
        self._cell_id = cell_id
        self._hosts = hosts
        self._believed = [_authority()]  # the first one signs
        self._has_turned = False
        for i in (*hosts, CLIENTS):
            self.renew(i)
        files = self.files(CLIENTS)
        write_file(self.login, f'ca = "{files.ca}"\ncert = "{files.cert}"\nkey = "{files.key}"\n')

    @property
    def login(self) -> Path:
        """The `client.toml` of the clients, which are operators as well."""
        return self._directory / "client.toml"

    def files(self, i: int) -> Files:
        """Return the paths of a replica's certificate, or of the clients'."""
        room = self._directory / f"tls-{i}"
        return Files(room / "ca.pem", room / "own.pem", room / "own.key")

    def renew(self, i: int) -> None:
        """Issue a new certificate for a replica or for the clients, and overwrite the old one."""
        files = self.files(i)
        files.ca.parent.mkdir(mode=0o700, exist_ok=True)
        if i == CLIENTS:
            request = Request(OPERATOR, CELL, "user")
        else:
            request = Request(f"replica-{i}", CELL, "replica", [replica_uri(self._cell_id, i)], self._hosts[i])
        pair = _issued(request, self._believed[0])
        self.newest[i] = ssl.PEM_cert_to_DER_cert(pair.cert[pair.cert.index("-----BEGIN") :])
        write_file(files.ca, "".join(authority.cert for authority in self._believed))
        # A sync between the two may take longer than a replica that starts waits for a pair that belongs together.
        pair_files = {files.cert: pair.cert, files.key: pair.key}
        for path, text in pair_files.items():
            write_file(path.with_name(f"{path.name}.new"), text)
        for path in pair_files:
            path.with_name(f"{path.name}.new").replace(path)

    def advance(self) -> None:
        """Take the next of three steps to a new CA: trust both; sign with the new one; trust only the new one.

        Each step is safe once all replicas use the certificates of the previous one.
        """
        if len(self._believed) == 1:
            self._believed.append(_authority())
        elif not self._has_turned:
            self._believed.reverse()
            self._has_turned = True
        else:
            self._believed.pop()
            self._has_turned = False


def _authority() -> Pair:
    return _issued(Request("CA", CELL, "ca"), None)


def _issued(request: Request, signer: Pair | None) -> Pair:
    return issue(request, signer=signer, days=DAYS, begins=BEGINS)
