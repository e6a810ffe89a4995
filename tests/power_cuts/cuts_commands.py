"""What a command has reported as done survives a power cut right after it."""

import subprocess

import pytest
from power_computer import SYNOD, cut_power

from _waiting import wait_for
from synod.server import free_ports

pytestmark = pytest.mark.requires("loop-devices")


def synod(*words, **options):
    subprocess.run([*SYNOD, *map(str, words)], check=True, **options)


def start_cell(computer, *words):
    """Start a command, and wait until its cell responds."""
    computer.start(*SYNOD, *words)

    def responds():
        computer.check_running()
        return subprocess.run([*SYNOD, "ls", "/"], capture_output=True, check=False).returncode == 0

    wait_for(responds, "the start of the cell")


@pytest.fixture
def port(monkeypatch):
    """The client port of the cell that commands use. The next two ports are free too."""
    first = free_ports(3).start
    monkeypatch.setenv("SYNOD_CELL", f"127.0.0.1:{first}")
    return first


def test_the_first_start_of_a_local_cell(computer, port):
    up = ("up", "--data-dir", "data", "--client-port", port)
    start_cell(computer, *up)
    synod("create", "/order", "paid")

    cut_power(computer)
    start_cell(computer, *up)
    assert subprocess.check_output([*SYNOD, "get", "/order"], text=True).strip() == "paid"


def test_a_secret_that_is_redirected_to_a_file(computer):
    path = computer.disk.path / "synod-secret"
    with path.open("w") as file:
        synod("secret", stdout=file)
    secret = path.read_text()

    cut_power(computer)
    assert path.read_text() == secret


def test_the_credentials_of_a_new_user(computer, port, monkeypatch):
    monkeypatch.setenv("SYNOD_SECRET", subprocess.check_output([*SYNOD, "secret"], text=True).strip())
    up = ("up", "--data-dir", "data", "--join", f"127.0.0.1:{port}")
    credentials = computer.disk.path / "billing.toml"
    start_cell(computer, *up)
    synod("user", "add", "billing", "--out", credentials)

    cut_power(computer)
    start_cell(computer, *up)
    monkeypatch.delenv("SYNOD_SECRET")
    monkeypatch.setenv("SYNOD_CONFIG", str(credentials))
    synod("ls", "/")


def test_an_installation_and_its_renewed_certificate(computer, port, monkeypatch):
    root = computer.disk.path
    etc = root / "etc/synod"
    install = ("install", root / "prod/127.0.0.1.tar", "--no-service", "--root", root)

    def installed():
        return {path.name: path.read_bytes() for path in etc.iterdir()}

    synod("init", "prod", "127.0.0.1", "--client-port", port, cwd=root)
    cut_power(computer)
    synod(*install)
    first = installed()
    cut_power(computer)
    assert installed() == first

    synod("certs", "renew", "prod", cwd=root)
    cut_power(computer)
    synod(*install)
    renewed = installed()
    cut_power(computer)
    assert installed() == renewed != first

    [admin] = root.glob("prod/**/client.toml")
    monkeypatch.setenv("SYNOD_CONFIG", str(admin))
    settings = [f"--set=data_dir={root}/var/lib/synod"]
    for offset, name in enumerate(("client", "peer", "http")):
        settings.append(f"--set=listen.{name}=127.0.0.1:{port + offset}")
    start_cell(computer, "serve", etc / "replica.toml", *settings)
