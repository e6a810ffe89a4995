"""The systems with TLS for clients and between servers, with certificates that are issued for the run.

Servers and clients each show a P-256 certificate. Clients of the cell speak TLS 1.3. Those of ZooKeeper speak TLS 1.2, which is
its default, to its secure client port, which Netty serves.

OpenSSL 3.0 needs about as many instructions to read or write one record as a replica needs for a whole local read in
plaintext.
"""

import functools
import ssl
from pathlib import Path
from typing import Final

from synod.certs import Files, Pair, Pem, Request, client_context, issue, replica_uri, write_file
from synod.server import load_config

from .peers import ANSWER_S, Etcd, SynodCell, ZooKeeper, fetched, free_ports

HOSTS: Final = ("localhost", "127.0.0.1")


@functools.cache
def _authority() -> Pair:
    return issue(Request("authority", "bench", "ca"), signer=None)


@functools.cache
def login(*protocols: str) -> ssl.SSLContext:
    """Return the generator's TLS context, with a certificate of its own."""
    user = issue(Request("generator", "bench", "user"), signer=_authority())
    context = client_context(Pem(_authority().cert, "ca"), (Pem(user.cert, "cert"), Pem(user.key, "key")))
    if protocols:
        context.set_alpn_protocols(protocols)
    return context


def certify(directory: Path, *uris: str) -> Files:
    """Write one certificate for all servers of a system. Its file also contains the key, as Java requires."""
    made = issue(Request("server", "bench", "replica", uris=uris, hosts=HOSTS), signer=_authority())
    files = Files(directory / "ca.pem", directory / "server.pem", directory / "server.key")
    write_file(files.ca, _authority().cert)
    write_file(files.cert, made.cert + made.key)
    write_file(files.key, made.key)
    return files


class TlsCell(SynodCell):
    """A cell whose replicas use TLS for peers and clients."""

    name = "synod over TLS"

    def format(self) -> None:
        super().format()
        configs = [self.directory / f"replica-{i + 1}.toml" for i in range(self.replicas)]
        cell_id = load_config(str(configs[0]), ()).cell_id
        certify(self.directory, *(replica_uri(cell_id, i + 1) for i in range(self.replicas)))
        for config in configs:
            tls = 'tls = { ca = "ca.pem", cert = "server.pem", key = "server.key" }\n'
            config.write_text(tls + config.read_text())

    def begin(self) -> None:
        super().begin()
        self.tls = login()

    def get(self, number: int, path: str, timeout_s: float = ANSWER_S) -> bytes:
        return fetched(f"https://127.0.0.1:{self.http_ports[number]}{path}", timeout_s, login())


class TlsZooKeeper(ZooKeeper):
    """ZooKeeper with TLS for clients and between servers."""

    name = "ZooKeeper over TLS"

    def begin(self) -> None:
        files = certify(self.directory)
        stores = {
            f"{side}.{store}.{key}": value
            for side in ("ssl", "ssl.quorum")
            for store, path in (("keyStore", files.cert), ("trustStore", files.ca))
            for key, value in (("location", path), ("type", "PEM"))
        }
        factory = "org.apache.zookeeper.server.NettyServerCnxnFactory"
        self.settings = {**self.settings, "serverCnxnFactory": factory, "sslQuorum": "true", **stores}
        secure = free_ports(self.replicas)
        self.each = [{"secureClientPort": port, "secureClientPortAddress": "127.0.0.1"} for port in secure]
        super().begin()
        self.ports = secure
        self.tls = login()


class TlsEtcd(Etcd):
    """etcd with TLS for clients and between servers."""

    name = "etcd over TLS"

    def begin(self) -> None:
        files = certify(self.directory)
        options = (
            f"cert-file={files.cert}",
            f"key-file={files.key}",
            f"trusted-ca-file={files.ca}",
            "client-cert-auth",
        )
        self.options = [f"--{side}{option}" for side in ("", "peer-") for option in options]
        self.tls = login("h2")
        super().begin()
