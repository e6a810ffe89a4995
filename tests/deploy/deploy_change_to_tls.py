"""Change a cell on three machines from plain text to TLS, as docs/operations/own-ca.md says: a script.

Each machine is a network namespace. The script and the clients run in a fourth one. The namespaces and the host names go
with this process. The first argument is an empty directory; a second argument, `zkCli`, adds Java's client.

It prints one object of JSON for each observation. `test_deploy_tls.py` judges them.
"""

import contextlib
import json
import multiprocessing
import os
import re
import secrets
import signal
import ssl
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.peers import fetched, format_replica
from kazoo.client import KazooClient
from three_hosts import IDS, name_hosts

from _cells import PAUSE_S, SYNOD, synod
from _forks import Child, preload
from _waiting import PATIENCE_S, wait_for
from synod.base import NotApplied, OutcomeUnknown
from synod.client import BlockingCell
from synod.tools.torment._namespaces import NetworkNamespaces, _ip

NAMES = {i: f"db{i}.example.test" for i in IDS}
HOSTS = ",".join(f"{name}:2181" for name in NAMES.values())
GUIDE = Path(__file__).parents[2] / "docs" / "guide" / "zookeeper.md"


def report(**observed: object) -> None:
    print(json.dumps(observed), flush=True)


class Replica:
    """A replica on its own machine, whose config begins with `insecure = true`."""

    def __init__(self, id_: int, cell_id: str, enter: Callable[[], None]) -> None:
        self.name = NAMES[id_]
        self.config = Path(self.name, "replica.toml").absolute()
        self.log = self.config.with_name("log")
        self._enter = enter
        peers = "".join(f'[[peers]]\nid = {i}\naddress = "{name}:7101"\n' for i, name in NAMES.items())
        self.config.parent.mkdir()
        self.config.write_text(
            f'insecure = true\nid = {id_}\ncell_id = "{cell_id}"\ndata_dir = "data"\n'
            f'listen = {{ client = "0.0.0.0:2181", peer = "0.0.0.0:7101", http = "0.0.0.0:8101" }}\n{peers}'
        )
        format_replica(self.config)
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = Child([*SYNOD, "serve", self.config], preexec_fn=self._enter, stdout=log, stderr=log)

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        sys.stderr.write(self.log.read_text())

    def replace_setting(self, key: str, *lines: str) -> None:
        text = re.sub(rf"(?m)^{key} = .*\n", "", self.config.read_text())
        self.config.write_text("\n".join([*lines, text]))

    def metric(self, name: str, tls: ssl.SSLContext | None = None) -> float:
        """Read a metric from the fourth machine, as soon as the replica answers."""

        def page() -> bytes | None:
            with contextlib.suppress(OSError):
                return fetched(f"{'https' if tls else 'http'}://{self.name}:8101/metrics", PATIENCE_S, tls)
            return None

        [value] = re.findall(rf"(?m)^{re.escape(name)} (\S+)$", wait_for(page, f"metrics of {self.name}").decode())
        return float(value)


class Writer:
    """A client that creates znodes all the time, and notes each acknowledged one in a file.

    It is a process, because replicas are forks of this script, which must have a single thread for that.
    """

    def __init__(self) -> None:
        self._notes = Path("acknowledged")
        self._notes.touch()

    def acknowledged(self) -> list[str]:
        return self._notes.read_text().split()

    def goes_on(self) -> None:
        before = len(self.acknowledged())
        wait_for(lambda: len(self.acknowledged()) > before + 1, "writes that go on")

    @contextlib.contextmanager
    def writing(self, tls: ssl.SSLContext | None) -> Iterator[None]:
        forks = multiprocessing.get_context("fork")
        ends = forks.Event()

        def write() -> None:
            with BlockingCell(HOSTS, tls=tls, timeout=PATIENCE_S) as client, self._notes.open("a", 1) as notes:
                while not ends.wait(PAUSE_S):
                    name = f"written-{secrets.token_hex(8)}"  # a later write cannot take the name of a lost one
                    with contextlib.suppress(NotApplied, OutcomeUnknown):
                        client.create(f"/{name}", b"")
                        notes.write(f"{name}\n")

        process = forks.Process(target=write)
        process.start()
        try:
            self.goes_on()
            yield
            ends.set()
            process.join(PATIENCE_S)
            assert process.exitcode == 0, "the writer has failed"
        finally:
            process.kill()
            process.join()


def issue_certificates(cell_id: str) -> tuple[str, ...]:
    """Make the files of the replicas and of the user `app`. Returns the lines that `synod init` prints for a config."""
    made = synod("init", "prod", *NAMES.values(), "--cell-id", cell_id)
    lines = re.search(r"above the first section: (tls = .*), (accept_plain = .*) and (auth = .*)\n", made.stderr)
    assert lines is not None, made.stderr
    for name in NAMES.values():
        with tarfile.open(f"prod/{name}.tar") as archive:
            archive.extractall(name)
    user = synod("certs", "user", "app")
    assert user.returncode == 0, user.stderr
    return lines.groups()


def change_to_tls(replicas: list[Replica], cell_id: str) -> None:
    """Take the four steps of the documentation while a client writes. Then ask each replica for the writes."""
    lines = issue_certificates(cell_id)
    tls = ssl.create_default_context(cafile="prod/app/ca.pem")
    tls.load_cert_chain("prod/app/app.pem")
    writer = Writer()
    with writer.writing(None):
        insecure = [[replica.metric("synod_insecure") for replica in replicas]]
        for changing in replicas:
            changing.replace_setting("insecure", *lines)
            changing.stop()
            writer.goes_on()  # the other two are a quorum, even if only one of them has TLS
            changing.start()
            insecure.append([replica.metric("synod_insecure") for replica in replicas])
            writer.goes_on()
    with writer.writing(tls):
        for changing in replicas:
            changing.replace_setting("accept_plain")
            changing.process.send_signal(signal.SIGHUP)
            wait_for(lambda log=changing.log: "plaintext is now accepted from: nothing" in log.read_text(), "a reload")
            writer.goes_on()
    insecure.append([replica.metric("synod_insecure", tls) for replica in replicas])
    report(insecure=insecure, acknowledged=writer.acknowledged())

    stored = []
    for replica in replicas:
        with BlockingCell(f"{replica.name}:2181", tls=tls, timeout=PATIENCE_S) as client:
            client.sync("/")
            stored.append(list(client.children("/")))
    report(stored=stored)


def use_kazoo() -> None:
    """Connect with the arguments of the guide, and write under a lock."""
    pair = "prod/app/app.pem"
    client = KazooClient(HOSTS, use_ssl=True, ca="prod/app/ca.pem", certfile=pair, keyfile=pair)
    client.start(timeout=PATIENCE_S)
    try:
        with client.Lock("/lock"):
            client.create("/kazoo", b"over TLS")
        report(kazoo=client.get("/kazoo")[0].decode())
    finally:
        client.stop()
        client.close()


def use_zkcli() -> None:
    """Run the commands of the guide, in the directory that `synod certs user` has written."""
    [commands] = re.findall(r"^```sh\n([^`]*zkCli.sh -server [^`]*)\n```", GUIDE.read_text(), flags=re.MULTILINE)
    commands = re.sub(r"(?<=-server )\S+", HOSTS, commands)
    done = subprocess.run(
        ["sh", "-c", f"{commands} create /java x"],
        cwd="prod/app",
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    report(zkCli=done.stdout + done.stderr)


def main(directory: Path, *, with_zkcli: bool) -> None:
    os.chdir(directory)
    name_hosts(directory)
    spaces = NetworkNamespaces()
    spaces.lay(IDS)
    _ip("addr add 10.77.0.254/24 dev br0")  # on the loopback addresses of `lay`, no replica would be insecure
    for i in IDS:
        with spaces._within(i):
            _ip(f"addr add 10.77.0.{i}/24 dev v0")
    cell_id = secrets.token_hex(16)
    with contextlib.ExitStack() as running:
        replicas = []
        for i in IDS:
            replicas.append(Replica(i, cell_id, spaces.enter(i)))
            running.callback(replicas[-1].kill)
        change_to_tls(replicas, cell_id)
        use_kazoo()
        if with_zkcli:
            use_zkcli()


if __name__ == "__main__":
    preload()
    main(Path(sys.argv[1]), with_zkcli="zkCli" in sys.argv[2:])
