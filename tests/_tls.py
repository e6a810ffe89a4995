"""A cell whose replicas have certificates, and clients that connect to it over TLS."""

import asyncio
import contextlib
import functools
import re
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.error import URLError

from bench.peers import ANSWER_S, fetched, format_replica, free_ports

from _cells import RealCell, config_document, write_config
from _certificates import CELL_ID, authority, replica_files
from _waiting import PATIENCE_S
from synod.certs import Files, Pair, Request, issue
from synod.server import load_config
from synod.server._run import Server

TLS = 'tls = { ca = "tls-%d/ca.pem", cert = "tls-%d/replica.pem", key = "tls-%d/replica.key" }\n'


class TlsCell(RealCell):
    """Three replicas that use TLS for peers and clients, each with a certificate of its own."""

    def format(self) -> None:
        super().format()
        for number in range(1, self.replicas + 1):
            self.use_tls(number)

    def get(self, number: int, path: str, timeout_s: float = ANSWER_S) -> bytes:
        """Over TLS, unless the replica has none at the moment."""
        try:
            url = f"https://127.0.0.1:{self.http_ports[number]}{path}"
            return fetched(url, timeout_s, self._login)
        except URLError as failure:
            if not isinstance(failure.reason, ssl.SSLError):
                raise
            return super().get(number, path, timeout_s)

    @functools.cached_property
    def _login(self) -> ssl.SSLContext:
        return client_context(user_files(self.directory / "user"))

    @property
    def cell_id(self) -> str:
        found = re.search(r'cell_id = "(\w+)"', self.config(1).read_text())
        assert found is not None
        return found[1]

    def config(self, id_: int) -> Path:
        return self.directory / f"replica-{id_}.toml"

    def use_tls(self, id_: int, *more: str) -> None:
        """From its next start on."""
        self.certify(id_)
        self.set_top(id_, TLS % (id_, id_, id_), *more)

    def set_top(self, id_: int, *lines: str) -> None:
        """These lines, and no others of their kind, above the rest of the config."""
        text = self.config(id_).read_text()
        text = text[text.index("id = ") :]
        self.config(id_).write_text("".join(lines) + text)

    def certify(self, id_: int, **how: object) -> Files:
        """A certificate for a replica; see `replica_files`."""
        return replica_files(self.directory / f"tls-{id_}", id_, cell_id=self.cell_id, **how)


@contextlib.asynccontextmanager
async def serving(
    directory: Path,
    id_: int = 1,
    *,
    peers: dict[int, int] | None = None,
    alone: bool = False,
    http_host: str = "127.0.0.1",
    **more: object,
) -> AsyncIterator[Server]:
    """A replica with TLS, in this process, which is the whole cell or one of three.

    No replica listens at the other two ports; a test may put something there.
    """
    path = written(directory, id_, peers=peers, alone=alone, http_host=http_host, **more)
    format_replica(path)
    server = Server(load_config(path), again=lambda: load_config(path))
    await server.start()
    try:
        async with asyncio.timeout(4 * PATIENCE_S):  # a test may start a dozen commands, one after the other
            yield server
    finally:
        await server.stop(hand_over=False)


def written(
    directory: Path,
    id_: int = 1,
    *,
    peers: dict[int, int] | None = None,
    alone: bool = False,
    http_host: str = "127.0.0.1",
    **more: object,
) -> Path:
    """The config of such a replica, with its certificate beside it."""
    files = replica_files(directory / "tls", id_)
    document = config_document(directory)
    document["listen"]["http"] = document["listen"]["http"].replace("127.0.0.1", http_host)
    own = document["peers"][0]["address"]
    others = {id_: 0} if alone else {1: 0, 2: 0, 3: 0, **(peers or {})}
    addresses = {other: f"127.0.0.1:{port or free_ports(1)[0]}" for other, port in others.items()}
    entries = [{"id": other, "address": own if other == id_ else at} for other, at in addresses.items()]
    tls = {"ca": str(files.ca), "cert": str(files.cert), "key": str(files.key)}
    return write_config(
        directory / "replica.toml",
        {**document, "id": id_, "cell_id": CELL_ID, "peers": entries, "tls": tls, **more},
    )


@functools.cache
def user(name: str, signer: str = "ca") -> Pair:
    return issue(Request(name, "prod", "user"), signer=authority(signer))


def user_files(directory: Path, name: str = "app", signer: str = "ca") -> Files:
    """What a client has: a certificate, its key, and the authority that it believes."""
    directory.mkdir(parents=True, exist_ok=True)
    files = Files(directory / "ca.pem", directory / f"{name}.pem", directory / f"{name}.key")
    files.ca.write_text(authority("ca").cert)
    files.cert.write_text(user(name, signer).cert)
    files.key.write_text(user(name, signer).key)
    files.key.chmod(0o600)
    return files


def client_context(files: Files) -> ssl.SSLContext:
    """As a user makes one."""
    context = ssl.create_default_context(cafile=str(files.ca))
    context.load_cert_chain(files.cert, files.key)
    return context
