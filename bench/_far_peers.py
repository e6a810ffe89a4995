"""A cell and a ZooKeeper ensemble whose servers call each other over `Links`.

Each has one of two shapes: three voters that are all far apart, or three voters in one room and an observer at a far site.
"""

import secrets
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from synod.core.replica import Hello, decode_message

from ._links import FAR, NEAR, Links
from .peers import COMPILED_PYTHON, SynodCell, ZooKeeper, free_ports, zookeeper_command

VOTERS: Final = 3
SITE: Final = VOTERS
"""The number of the observer among the servers, which count from 0."""

PYTHON: Final = str(COMPILED_PYTHON) if COMPILED_PYTHON.exists() else sys.executable
SYNOD: Final = (PYTHON, "-m", "synod")
ONE_SLOT: Final = (PYTHON, "-P", str(Path(__file__).with_name("_one_slot.py")))


class FarCell(SynodCell):
    """A cell over long links.

    Args:
        directory: an empty one, its own.
        links: its own.
        has_site: whether the voters are together, and an observer is far away.
        command: that runs a replica.
        settings: keys of the config.
    """

    def __init__(
        self,
        directory: Path,
        links: Links,
        *,
        has_site: bool = False,
        command: Sequence[str] = SYNOD,
        settings: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(directory, VOTERS, settings=settings)
        self._links = links
        self._has_site = has_site
        self._command = command

    def begin(self) -> None:
        places = [free_ports(3) for _ in range(VOTERS)]
        self._links.carry([peer for _, peer, _ in places], lambda first: self._has_site and _is_of_a_voter(first))
        cell_id = secrets.token_hex(16)
        peers = "".join(f'[[peers]]\nid = {i}\naddress = "{FAR}:{peer}"\n' for i, (_, peer, _) in enumerate(places, 1))
        for number, (client, peer, http) in enumerate(places):
            config = (
                f'id = {number + 1}\ncell_id = "{cell_id}"\ndata_dir = "replica-{number + 1}"\n'
                f'[listen]\nclient = "{NEAR}:{client}"\npeer = "{NEAR}:{peer}"\nhttp = "{NEAR}:{http}"\n{peers}'
            )
            self._start(config, client=client, peer=peer, http=http)
        if self._has_site:
            self.wait_serving()
            self._add_observer()

    def _add_observer(self) -> None:
        client, peer, http = free_ports(3)
        self._links.carry([peer])
        addresses = (f"{FAR}:{peer}", "--client", f"{NEAR}:{client}", "--http", f"{NEAR}:{http}")
        add = [*SYNOD, "member", "add", str(SITE + 1), *addresses, "--observer", "--cell", self.hosts]
        config = subprocess.run(add, check=True, stdout=subprocess.PIPE, text=True).stdout
        self._start(config, client=client, peer=peer, http=http)

    def _start(self, config: str, *, client: int, peer: int, http: int) -> None:
        number = len(self.ports)
        path = self.directory / f"replica-{number + 1}.toml"
        path.write_text(config)
        subprocess.run([*SYNOD, "format", str(path)], check=True, stderr=subprocess.DEVNULL)
        settings = {**self.settings, "listen.peer": f"{NEAR}:{peer}"}
        self.ports.append(client)
        self.http_ports.append(http)
        self.processes.add([*self._command, "serve", str(path), *(f"--set={k}={v}" for k, v in settings.items())])
        self.processes.start(number)


def _is_of_a_voter(first: bytes) -> bool:
    """Whether a voter sent the first frame of a connection: its length, one byte for its kind, and a Hello."""
    hello = decode_message(first[5 : 4 + int.from_bytes(first[:4])])
    return isinstance(hello, Hello) and hello.id <= VOTERS


class FarZooKeeper(ZooKeeper):
    """An ensemble over long links.

    A server listens at the address at which its peers call it, and tells them that address. So the addresses are names,
    and each server has a hosts file in which only it and the servers beside it are `NEAR`.

    Args:
        directory: an empty one, its own.
        links: its own.
        has_site: whether the voters are together, and an observer is far away.
        jvm: additional options of the Java virtual machine.
        settings: lines of zoo.cfg, beside or instead of those of the package.
    """

    def __init__(
        self,
        directory: Path,
        links: Links,
        *,
        has_site: bool = False,
        jvm: Sequence[str] = (),
        settings: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(directory, VOTERS + has_site, jvm=jvm, settings=settings, observers=int(has_site))
        self._links = links
        self._has_site = has_site

    def begin(self) -> None:
        command = zookeeper_command()
        if command is None:
            raise RuntimeError("Apache ZooKeeper is not installed")
        self.ports = self.word_ports = free_ports(self.replicas)
        places = [free_ports(2) for _ in self.ports]
        self._links.carry([port for place in places for port in place])
        servers = {
            f"server.{i + 1}": f"server-{i + 1}.test:{quorum}:{election}{':observer' if i == SITE else ''}"
            for i, (quorum, election) in enumerate(places)
        }
        for number in range(self.replicas):
            home = self._configure(number, servers)
            jvm = (*self.jvm, f"-Djdk.net.hosts.file={home}/hosts")
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            self.processes.add([command[0], *jvm, *command[1:], main, str(home / "zoo.cfg")])
            self.processes.start(number)

    def _configure(self, number: int, servers: Mapping[str, str]) -> Path:
        """Write the files of a server, and return their directory."""
        home = self.directory / f"server-{number + 1}"
        (home / "data").mkdir(parents=True)
        (home / "data" / "myid").write_text(f"{number + 1}\n")
        beside = range(VOTERS) if self._has_site and number != SITE else [number]
        names = "".join(f"{NEAR if i in beside else FAR} server-{i + 1}.test\n" for i in range(self.replicas))
        (home / "hosts").write_text(f"{NEAR} localhost\n{names}")
        settings = {
            "tickTime": self.tick_ms,
            "initLimit": 10,
            "syncLimit": 5,
            "dataDir": home / "data",
            "clientPort": self.ports[number],
            "clientPortAddress": NEAR,
            "maxClientCnxns": 0,
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "*",
            **self.settings,
            **self.each[number],
            **servers,
        }
        (home / "zoo.cfg").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return home
