"""A cell from `synod init`: its bundle, the files and data of its replica, and the logins of its users.

The private keys and tokens in these samples protect nothing: their cell exists only in this test.
"""

import contextlib
import json
import re
import shutil
import tarfile
from pathlib import Path

from cryptography import x509

from _waiting import wait_for
from stored.logins import issue_forever, run_as
from stored.sample import Kind

ADMIN = "prod/admin/client.toml"
CONFIG = Path("replica", "replica.toml")


def install(sample, *names):
    """Unpack the machine's archive, or these files of it. A new config gets a data directory and ports for a test."""
    with tarfile.open("prod/127.0.0.1.tar") as archive:
        archive.extractall(CONFIG.parent, members=names or None, filter="tar")
    _, peer, http = sample.fixed_ports[:3]
    text = re.sub(r"data_dir = .*", 'data_dir = "data"', CONFIG.read_text())
    CONFIG.write_text(text.replace(':7101"', f':{peer}"').replace(':8101"', f':{http}"'))


@contextlib.contextmanager
def running_replica(sample):
    assert sample.fixed_ports
    output = sample.scratch / "replica.out"
    output.unlink(missing_ok=True)
    with sample.process("replica", "-m", "synod", "serve", CONFIG) as process:
        wait_for(lambda: process.poll() is not None or "serves clients" in output.read_text(), "the replica")
        assert process.poll() is None, "the replica has exited"
        yield


def read_as(sample, login):
    return run_as(sample, login, "get", "/shop").stdout.strip()


class Bundle(Kind):
    """The old files work as they are, and together with the files that the old CA issues now."""

    since = "0.2.0"

    def write(self, sample):
        issue_forever(sample, "init", "prod", "127.0.0.1", "--client-port", sample.fixed_ports[0])
        issue_forever(sample, "certs", "user", "worker", "--bundle=prod")
        install(sample)
        sample.synod("format", CONFIG)
        with running_replica(sample):
            run_as(sample, ADMIN, "create", "/shop", "open")
            run_as(sample, ADMIN, "user", "add", "app")
            if sample.is_since("0.3.0"):
                run_as(sample, ADMIN, "user", "add", "reader", "--read-only", "--below=/shop")
        issue_forever(sample, "certs", "replica", 2, "localhost", "--name=db.example.com", "--bundle=prod")

    def check(self, sample):
        checked = json.loads(sample.synod("certs", "check", "prod", CONFIG, "--json").stdout)
        assert {result["is_good"] for result in checked} == {True}
        worker = shutil.copy("prod/worker/client.toml", sample.scratch)  # which `certs renew` replaces

        with running_replica(sample):
            sample.synod("certs", "user", "newcomer", "--bundle=prod")
            for login in (ADMIN, worker, "app.toml", "prod/newcomer/client.toml"):
                assert read_as(sample, login) == "open"
            run_as(sample, "app.toml", "set", "/shop", "closed")
            if sample.is_since("0.3.0"):
                assert read_as(sample, "reader.toml") == "closed"
                assert run_as(sample, "reader.toml", "set", "/shop", "open", code=None).returncode != 0
                assert run_as(sample, "reader.toml", "ls", "/", code=None).returncode != 0

        self.renew(sample)
        with running_replica(sample):
            for login in (ADMIN, worker, "app.toml"):
                assert read_as(sample, login) == "closed"

    def renew(self, sample):
        """Each replica gets a new certificate for the same subject and names."""
        archives = [Path("prod/127.0.0.1.tar"), Path("prod/localhost.tar")]
        before = [*map(self.certificate_in, archives)]
        sample.synod("certs", "renew", "prod")
        for old, new in zip(before, map(self.certificate_in, archives), strict=True):
            assert new.serial_number != old.serial_number
            assert self.names_in(new) == self.names_in(old)
        install(sample, "ca.pem", "replica.pem", "replica.key")

    def certificate_in(self, path):
        with tarfile.open(path) as archive:
            return x509.load_pem_x509_certificate(archive.extractfile("replica.pem").read())

    def names_in(self, certificate):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return certificate.subject, certificate.issuer, set(names)
