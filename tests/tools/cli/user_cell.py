"""A real cell with TLS, and the logins of its users."""

from _tls import TlsCell, user_files
from synod.client import BlockingCell
from synod.client._internal import credentials_in

OPERATORS = 'auth = { operators = ["CN=admin,O=prod"] }\n'


class Cell(TlsCell):
    """A cell whose operator has the certificate of `admin`."""

    def use_tls(self, id_: int, *more: str) -> None:
        super().use_tls(id_, OPERATORS, *more)


def login(directory, name: str, hosts: str) -> str:
    """Write a client.toml with a certificate; return its path."""
    files = user_files(directory, name)
    path = directory / "client.toml"
    path.write_text(f'cell = "{hosts}"\nca = "{files.ca}"\ncert = "{files.cert}"\nkey = "{files.key}"\n')
    return str(path)


def connected(path) -> BlockingCell:
    """Return a client with the login of a file."""
    found = credentials_in(path)
    return BlockingCell(found.hosts, tls=found.tls(), auth=found.auth(has_tls=True))
