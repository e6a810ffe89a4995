"""The data directories of `--join` machines, with their secret and the logins that it has issued.

The secrets and private keys in these samples protect nothing: their cells exist only in this test.
"""

import contextlib
import json
import shutil
import socket
import urllib.request
from pathlib import Path

from _waiting import wait_for
from stored.logins import issue_forever, run_as
from stored.sample import PATIENCE_S, Kind

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Machines(contextlib.ExitStack):
    """Listed machines on loopback. Their secret is `FOLDER/secret`, and their directories are `FOLDER/0` and so on."""

    def __init__(self, sample, folder, count):
        super().__init__()
        self._sample = sample
        self.folder = sample.folder(folder)
        self._ports = sample.fixed_ports[: 3 * count : 3]  # an entry also uses the next two ports
        self.entries = [f"127.0.0.1:{port}" for port in self._ports]
        self.list = ",".join(self.entries)
        self.running = {}
        self._public_port = None
        secret = self.folder / "secret"
        if not secret.exists():
            secret.write_text(sample.synod("secret").stdout)
            secret.chmod(0o600)
        self.variables = {"SYNOD_SECRET_FILE": str(secret)}
        self.callback(self.stop)

    def directory(self, number):
        return self.folder / str(number)

    def start_replica(self, number, *options):
        self._start(number, "up", *options)

    def start_application(self, number, **variables):
        self._public_port, first, last = (self._sample.free_port() for _ in range(3))
        options = [f"--port={self._public_port}", f"--internal-ports={first}-{last}", "--instances=1", "--linger=0"]
        self._start(number, "run", "stored.machine_shop:app", *options, **variables)

    def _start(self, number, *words, **variables):
        words = ["-m", "synod", *words, f"--join={self.list}", f"--data-dir={self.directory(number)}"]
        variables |= self.variables | {"SYNOD_HOST": self.entries[number]}
        stack = contextlib.ExitStack()
        process = stack.enter_context(self._sample.process(f"{self.folder}-{number}", *words, **variables))
        self.running[number] = (process, stack)

    def stop(self, *numbers):
        for number in numbers or list(self.running):
            self.running.pop(number)[1].close()

    def output(self, number):
        return (self._sample.scratch / f"{self.folder}-{number}.out").read_text(errors="replace")

    def is_listening(self, number):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._ports[number])) == 0

    def wait_for(self, condition, what):
        def attempt():
            assert all(process.poll() is None for process, _ in self.running.values()), "a machine has exited"
            return condition()

        return wait_for(attempt, what)

    def command(self, *words, **options):
        """Run an operator's command, and return its output."""
        return self._sample.synod(*words, **options, SYNOD_CELL=self.list, **self.variables).stdout.strip()

    def wait_for_voters(self):
        """Wait until all machines vote, and return their ids, incarnations and addresses."""

        def voters():
            members = json.loads(self.command("member", "list", "--json", code=None) or "{}").get("members", [])
            voting = [member for member in members if member["role"] == "voter" and member["connected"]]
            is_complete = len(voting) == len(self.entries)
            return is_complete and [[voter["id"], voter["incarnation"], voter["address"]] for voter in voting]

        return self.wait_for(voters, "all voters")

    def wait_for_application(self):
        def is_ready():
            with contextlib.suppress(OSError):
                return self.request("GET", "/.synod/ready") is not None
            return False

        self.wait_for(is_ready, "the application")

    def request(self, method, path, **headers):
        request = urllib.request.Request(f"http://127.0.0.1:{self._public_port}{path}", method=method, headers=headers)
        with _DIRECT.open(request, timeout=PATIENCE_S) as response:
            return response.read()

    def identities(self):
        files = [*self.folder.glob("*/replica/seat.json"), *self.folder.glob("*/replica/data/identity.json")]
        assert len(files) == 2 * len(self.entries)
        return {file: file.read_text() for file in files}


class ThreeMachines(Kind):
    """Two machines have created the cell, and the third has replaced a lost disk. The first also runs a service."""

    since = "0.3.0"

    def start(self, machines):
        machines.start_application(0)
        machines.start_replica(1)
        machines.start_replica(2)
        machines.wait_for_application()

    def add(self, machines, idempotency_key):
        return json.loads(machines.request("POST", "/items/tea", **{"Idempotency-Key": idempotency_key}))

    def write(self, sample):
        with Machines(sample, "three", 3) as machines:
            self.start(machines)
            machines.wait_for_voters()
            machines.stop(2)
            shutil.rmtree(machines.directory(2))
            machines.start_replica(2)
            machines.wait_for(lambda: machines.wait_for_voters()[2][1] == 2, "the replacement of the disk")

            assert [self.add(machines, key) for key in ("first", "second")] == [{"count": 1}, {"count": 2}]
            machines.command("create", "/kept", "value")
            machines.command("user", "add", "app", "--out=three/app.toml")
            issue_forever(sample, "certs", "user", "worker", SYNOD_CELL=machines.list, **machines.variables)
            sample.record("runs", json.loads(machines.command("jobs", "history", "shop/migrate", "--json")))

    def check(self, sample):
        instances = shutil.copy("three/0/client.toml", sample.scratch)
        with Machines(sample, "three", 3) as machines:
            identities = machines.identities()
            self.start(machines)
            assert machines.wait_for_voters() == [
                [1, 1, "127.0.0.1:9702"],
                [2, 1, "127.0.0.1:9705"],
                [3, 2, "127.0.0.1:9708"],
            ]
            assert [self.add(machines, key) for key in ("first", "third")] == [{"count": 1}, {"count": 3}]
            sample.same("runs", json.loads(machines.command("jobs", "history", "shop/migrate", "--json")))
            for login in ("three/app.toml", "worker/client.toml", instances):
                assert run_as(sample, login, "get", "/kept").stdout.strip() == "value"
        assert machines.identities() == identities


class RestoredMachine(Kind):
    """Its cell began from a backup, with a secret from `synod secret --for-restore`."""

    since = "0.3.0"

    def write(self, sample):
        backup = Path("restored", "cell.synod")
        with Machines(sample, "restored", 1) as machines:
            machines.start_replica(0)
            machines.wait_for_voters()
            machines.command("create", "/before", "backup")
            machines.command("backup", backup)
            machines.stop()
            shutil.rmtree(machines.directory(0))
            secret = sample.synod("secret", "--for-restore", **machines.variables).stdout
            Path("restored/secret").write_text(secret)
            machines.start_replica(0, f"--restore=/proc/self/cwd/{backup}")  # `seat.json` keeps the absolute path
            machines.wait_for_voters()
            machines.command("create", "/after", "restore")
        backup.unlink()

    def check(self, sample):
        with Machines(sample, "restored", 1) as machines:
            identities = machines.identities()
            machines.start_replica(0)
            machines.wait_for_voters()
            assert [machines.command("get", path) for path in ("/before", "/after")] == ["backup", "restore"]
        assert machines.identities() == identities


class HaltedMachine(Kind):
    """No second cell is running, so only the file `halted` can tell. The release's own method writes it."""

    since = "0.4.0"

    def write(self, sample):
        from synod.machine._directory import Directory

        with Machines(sample, "halted", 1) as machines:
            machines.start_replica(0)
            machines.wait_for_voters()
            machines.command("create", "/kept", "value")
        Directory(machines.directory(0), keyring=None, purpose=()).halt("web2 and web3")

    def check(self, sample):
        with Machines(sample, "halted", 1) as machines:
            machines.start_replica(0)
            message = "has halted its replica in favor of the cell at web2 and web3"
            machines.wait_for(lambda: message in machines.output(0) or machines.is_listening(0), "the decision")
            assert not machines.is_listening(0)
            (machines.directory(0) / "halted").unlink()
            machines.wait_for_voters()
            assert machines.command("get", "/kept") == "value"


class ApplicationFile(Kind):
    """A release that cannot be imported is reported under its service's name, which only `application.json` has."""

    since = "0.8.0"

    def write(self, sample):
        with Machines(sample, "application", 1) as machines:
            machines.start_application(0)
            machines.wait_for_application()

    def check(self, sample):
        with Machines(sample, "application", 1) as machines:
            machines.start_application(0, SHOP_IS_BROKEN="1")
            name = machines.wait_for(lambda: machines.command("ls", "/refusals", code=None), "the report")
            assert json.loads(machines.command("get", f"/refusals/{name}"))["service"] == "shop"
