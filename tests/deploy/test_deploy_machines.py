"""Run the deployment files: the image as pods of the manifest, and three machines with systemd and a client."""

from __future__ import annotations

import os
import re
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from deploy_machines import ROOT, Machines

from _cells import SYNOD, wait_for
from _docs import page
from synod.certs import Bundle, Pair, Request, issue, replica_uri

pytestmark = [pytest.mark.slow, pytest.mark.requires("machines")]

PODS = [f"synod-{number}.synod" for number in range(3)]
HOSTS = [f"db{number}.example.com" for number in range(1, 5)]
ALONE = "db5.example.com"
SPARE = "db9.example.com"
START_S = 90.0
"""Longest wait until three replicas have started and elected a leader, on a busy machine."""

PROBE = """
import ssl, sys, urllib.error, urllib.request
try:
    print(urllib.request.urlopen(sys.argv[1], timeout=5, context=ssl._create_unverified_context()).status)
except urllib.error.HTTPError as refusal:
    print(refusal.code)
except OSError as failure:
    print(failure)
"""
"""A TLS context like a kubelet's: without a certificate, and without checking that of the replica."""


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    names = [*PODS, *HOSTS, ALONE, SPARE, "app1.example.com"]
    with Machines(tmp_path_factory.mktemp("machines"), names) as machines:
        machines.build()
        yield machines


# -- pods ----------------------------------------------------------------------------------------------------


def projected(directory: Path, files: Mapping[str, str | bytes], mode: int) -> Path:
    """Write the files of a ConfigMap or a Secret as a kubelet does: behind two links, owned by root and the pod's
    group."""
    real = directory / "..2026"
    real.mkdir(parents=True)
    (directory / "..data").symlink_to(real.name)
    for name, contents in files.items():
        path = real / name
        path.write_bytes(contents.encode() if isinstance(contents, str) else contents)
        path.chmod(mode)
        os.chown(path, 0, 10001)
        (directory / name).symlink_to(f"..data/{name}")
    return directory


def options_of(pod: Mapping[str, object], volumes: Mapping[str, Path]) -> list[str]:
    """Translate the pod's description in the manifest into options of podman."""
    (container,) = pod["containers"]
    context = {**pod["securityContext"], **container["securityContext"]}
    assert context["readOnlyRootFilesystem"]
    assert not context["allowPrivilegeEscalation"]
    return [
        "--read-only",
        "--read-only-tmpfs=false",
        "--security-opt=no-new-privileges",
        f"--user={context['runAsUser']}:{context['runAsGroup']}",
        *(f"--cap-drop={name}" for name in context["capabilities"]["drop"]),
        *(f"--volume={volumes[mount['name']]}:{mount['mountPath']}" for mount in container["volumeMounts"]),
    ]


def test_the_pods_of_the_manifest_form_a_cell(machines: Machines, tmp_path: Path) -> None:
    """The pods use the image of the Containerfile and the config, user, volumes and probes of the manifest.

    A client acquires a lock. One pod may stop, and the next one waits until that has returned.
    """
    documents = {each["kind"]: each for each in yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text())}
    pod = documents["StatefulSet"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    machines.here(*SYNOD, "init", "prod", *PODS, cwd=tmp_path)
    machines.here(*SYNOD, "certs", "shared", cwd=tmp_path)
    cell_id = (tmp_path / "prod" / "ca" / "cell.toml").read_text().partition('cell_id = "')[2].partition('"')[0]
    config = documents["ConfigMap"]["data"]["replica.toml"].replace("0" * 32, cell_id)
    secret = {path.name: path.read_bytes() for path in (tmp_path / "prod" / "shared").iterdir()}
    shared = {
        "config": projected(tmp_path / "config", {"replica.toml": config}, 0o644),
        "tls": projected(tmp_path / "tls", secret, 0o440),
    }
    for name in PODS:
        volume = tmp_path / name
        volume.mkdir()
        (volume / "lost+found").mkdir(mode=0o700)
        os.chown(volume, 0, 10001)
        volume.chmod(0o2775)
        machines.start(name, "synod", *options_of(pod, {**shared, "data": volume}))

    def answers(probe: str, name: str) -> str:
        get = container[probe]["httpGet"]
        (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == get["port"])
        url = f"{get['scheme'].lower()}://{machines.addresses[name]}:{port}{get['path']}"
        return machines.here(sys.executable, "-c", PROBE, url).stdout.strip()

    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        for name in PODS:
            wait_for(lambda name=name, probe=probe: answers(probe, name) == "200", f"{probe} of {name}", START_S)

    login = {"SYNOD_CONFIG": str(tmp_path / "prod" / "admin" / "client.toml")}
    held = machines.here(*SYNOD, "lock", "/locks/nightly", "--", "echo", "held", environment=login)
    assert held.stdout == "held\n"

    may_stop = container["lifecycle"]["preStop"]["exec"]["command"]
    assert machines.on(PODS[0], *may_stop).stdout.startswith("stoppable")
    machines.here("podman", "stop", "--time=60", PODS[0])
    assert machines.here("podman", "inspect", "--format={{.State.ExitCode}}", PODS[0]).stdout == "0\n"
    assert machines.on(PODS[1], *may_stop[:-1], "0", check=False).returncode == 1
    machines.here("podman", "start", PODS[0])
    assert machines.on(PODS[1], *may_stop).stdout.startswith("stoppable")
    machines.here("podman", "rm", "--force", "--time=0", *PODS)


# -- systemd -------------------------------------------------------------------------------------------------


SCP = """#!/bin/sh
for last; do :; done
while [ $# -gt 1 ]; do podman cp "$1" "${last%%:*}:/var/tmp/${last#*:}"; shift; done
"""
"""Commands of the guide that are replaced, because the machines have no ssh."""


class Guide:
    """Follows procedures of docs/operations: runs each command on the machine of its prompt, and compares the output.

    Numbers may differ, and so may the leader, times and connections. A command with the comment `# likewise on db2 and
    db3` also runs there, and a last line `...` stands for the rest of the output.
    """

    def __init__(self, machines: Machines, laptop: Path) -> None:
        self._machines = machines
        self._laptop = laptop
        programs = laptop / "bin"
        programs.mkdir()
        (programs / "scp").write_text(SCP)
        (programs / "scp").chmod(0o755)
        self._exports = {"laptop": [f"export PATH={programs}:{Path(sys.executable).parent}:$PATH"]}

    def follow(self, name: str, section: str) -> None:
        """Run the commands in the `console` blocks of a page's section."""
        text = page(f"operations/{name}").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
        blocks = re.findall(r"^ *```console\n(.*?)^ *```", text, flags=re.DOTALL | re.MULTILINE)
        console = "".join(map(textwrap.dedent, blocks))
        steps = re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", console, flags=re.MULTILINE)
        assert steps, f"{name}.md has no section {section!r}"
        for where, command, expected in steps:
            if command.startswith("export "):
                self._exports.setdefault(where, []).append(command)
                continue
            for machine in (where, *re.findall(r"db\d", command.partition("# likewise on ")[2])):
                self._do(machine, command, expected)

    def _do(self, where: str, command: str, expected: str) -> None:
        """Run a command, and repeat it after a temporary failure: an election, or a replica that is behind."""
        script = "\n".join([*self._exports.get(where, []), "exec 2>&1", command.replace("sudo ", "")])
        until = time.monotonic() + START_S
        while True:
            if where == "laptop":
                done = self._machines.here("bash", "-c", script, cwd=self._laptop, check=False)
            else:
                done = self._machines.on(f"{where}.example.com", "bash", "-c", f"cd /var/tmp\n{script}", check=False)
            printed, shown = done.stdout, expected.removesuffix("...\n")
            if shown != expected:
                printed = "\n".join(printed.splitlines()[: shown.count("\n")])
            if done.returncode == 0 and essence(printed) == essence(shown):
                return
            may_repeat = done.returncode != 0 or command == "synod status"
            assert may_repeat, f"{where}$ {command}\n{done.stdout}\nand the guide has:\n{expected}"
            assert time.monotonic() < until, f"{where}$ {command}\n{done.stdout}\nand the guide has:\n{expected}"


def essence(printed: str) -> list[str]:
    """Remove the parts of an output that differ from run to run."""
    varying = r"replica \d+ took over as leader .*\n|synod: .*; retrying for .*\n| \(pure\)| \d+ \w+ ago: .*"
    text = re.sub(rf"{varying}|(?<=voter), leader|(?<=:7101)  .*", "", printed)
    return sorted(" ".join(re.sub(r"[\da-f]{32}|\d[\d,]*\d|\d", "N", line).split()) for line in text.splitlines())


def test_the_guide_leads_to_a_cell_that_systemd_runs(machines: Machines, tmp_path: Path) -> None:
    """It leads from `synod init` to a lock held by a fourth machine, renewals, restores, and membership changes.

    The service reports when it listens, can reload, and is restarted after a failure, but not after an error in its
    config or its removal from the cell.
    """

    def unit(name: str, *keys: str) -> list[str]:
        shown = machines.on(name, "systemctl", "show", "synod").stdout
        found = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
        return [found[key] for key in ("ActiveState", *keys)]

    def logged(name: str, what: str) -> bool:
        return what in machines.on(name, "journalctl", "--unit=synod", "--output=cat").stdout

    guide = Guide(machines, tmp_path)
    first, second, third, _ = HOSTS
    for name in (*HOSTS, SPARE):
        machines.start_machine(name)
    machines.start("app1.example.com", "synod", "--user=0", "--entrypoint=sleep", command=["infinity"])
    guide.follow("deploy-with-ca", "Create the cell")
    guide.follow("deploy-with-ca", "Connect an application")
    for section in ("Add a user", "Rotate a token", "Remove a user"):
        guide.follow("users", section)

    login = {"SYNOD_CONFIG": str(tmp_path / "prod" / "admin" / "client.toml")}
    machines.here(*SYNOD, "create", "-p", "/app/flag", "on", environment=login)
    guide.follow("backup", "Take a backup")
    guide.follow("backup", "Restore the whole cell")
    machines.here(*SYNOD, "rm", "-r", "/app", environment=login)
    guide.follow("backup", "Restore data into a running cell")
    assert machines.here(*SYNOD, "get", "/app/flag", environment=login).stdout == "on\n"

    guide.follow("upgrading", "Restart a replica")
    guide.follow("tls", "Renew certificates")
    guide.follow("tls", "Find out when certificates expire")
    machines.on(first, "systemctl", "reload", "synod")
    wait_for(lambda: logged(first, "a new certificate is in use"), "the new certificate")

    machines.on(first, "systemctl", "kill", "--signal=KILL", "synod")
    wait_for(lambda: unit(first, "NRestarts") == ["active", "1"], "a new start", START_S)
    machines.on(second, "sed", "-i", "1i nonsense = 1", "/etc/synod/replica.toml")
    assert machines.on(second, "systemctl", "restart", "synod", check=False).returncode != 0
    assert unit(second, "ExecMainStatus", "NRestarts") == ["failed", "2", "0"]
    machines.on(second, "sed", "-i", "1d", "/etc/synod/replica.toml")
    machines.on(second, "systemctl", "restart", "synod")

    machines.here("podman", "rm", "--force", "--time=0", third)
    guide.follow("membership", "Replace a machine that is gone for good")
    guide.follow("membership", "Add a replica")
    guide.follow("membership", "Remove a replica")
    ended = ["failed", "1", "1"]
    wait_for(
        lambda: unit(first, "ExecMainStatus", "NRestarts") == ended, "the end of a replica that was removed", START_S
    )
    machines.on(SPARE, "systemctl", "stop", "synod")
    assert unit(SPARE, "Result") == ["inactive", "success"]


def test_a_service_recovers_by_itself_or_with_the_printed_commands(machines: Machines, tmp_path: Path) -> None:
    """The cases are another machine's file, a replica that root has run, a certificate from the future, and a lost
    disk.

    systemd restarts the service until it can run, beyond the default limit of five starts.
    """
    machines.start_machine(ALONE)
    config, program = "/etc/synod/replica.toml", "/opt/synod/bin/synod"

    def restarts() -> int:
        return int(machines.on(ALONE, "systemctl", "show", "--property=NRestarts", "--value", "synod").stdout)

    def runs() -> bool:
        return machines.on(ALONE, "systemctl", "is-active", "synod", check=False).stdout == "active\n"

    def install(file: Path, *, check: bool = True) -> str:
        machines.copy(file, ALONE, "/var/tmp/synod.tar")
        done = machines.on(ALONE, program, "install", "/var/tmp/synod.tar", check=check)
        return done.stdout + done.stderr

    # Another machine's file: the message says how to remove it and its replica.
    machines.here(*SYNOD, "init", "pair", HOSTS[0], ALONE, cwd=tmp_path)
    machines.here(*SYNOD, "init", "solo", ALONE, cwd=tmp_path)
    bundle, login = tmp_path / "solo", {"SYNOD_CONFIG": str(tmp_path / "solo" / "admin" / "client.toml")}
    assert "replica 1 runs" in install(tmp_path / "pair" / f"{HOSTS[0]}.tar")
    told = re.search(r"first run `(.*)`", install(bundle / f"{ALONE}.tar", check=False))
    assert told is not None
    machines.on(ALONE, "sh", "-c", told[1].replace("sudo ", ""))
    assert "replica 1 runs" in install(bundle / f"{ALONE}.tar")
    wait_for(
        lambda: machines.here(*SYNOD, "create", "/a", "1", environment=login, check=False).returncode == 0,
        "a cell",
        START_S,
    )
    machines.here(*SYNOD, "backup", "monday.synod", cwd=tmp_path, environment=login)

    machines.on(ALONE, "systemctl", "stop", "synod")
    machines.on(ALONE, "timeout", "10", program, "serve", config, check=False)
    machines.on(ALONE, "systemctl", "start", "synod")

    # The clock is behind after the boot.
    machines.on(ALONE, "cp", "-a", "/etc/synod", "/var/tmp/good")
    authority = Pair(*((bundle / "ca" / name).read_text() for name in ("ca.pem", "ca.key")))
    uri = replica_uri(Bundle.open(bundle).cell_id, 1)
    request = Request("replica-1", "solo", "replica", [uri], [ALONE])
    early = issue(request, signer=authority, begins=datetime.now(UTC) + timedelta(days=9), days=99)
    for name, text in (("replica.pem", early.cert), ("replica.key", early.key)):
        (tmp_path / name).write_text(text)
        machines.copy(tmp_path / name, ALONE, "/var/tmp/early")
        machines.on(ALONE, "sh", "-c", f"cat /var/tmp/early > /etc/synod/{name}")
    assert machines.on(ALONE, "systemctl", "restart", "synod", check=False).returncode != 0
    wait_for(lambda: restarts() > 5, "a sixth start", START_S)
    machines.on(ALONE, "sh", "-c", "cp -a /var/tmp/good/. /etc/synod")
    wait_for(runs, "a replica with a good certificate", START_S)

    # The disk is lost, and there is no other replica.
    machines.on(ALONE, "systemctl", "stop", "synod")
    machines.on(ALONE, "find", "/var/lib/synod", "-mindepth", "1", "-delete")
    assert machines.on(ALONE, "systemctl", "start", "synod", check=False).returncode != 0
    log = machines.on(ALONE, "journalctl", "--unit=synod", "--output=cat").stdout
    assert "/var/lib/synod contains no replica data" in log
    machines.here(*SYNOD, "restore", "monday.synod", "--bundle", "solo", cwd=tmp_path)
    assert "replica 1 runs" in install(bundle / f"{ALONE}.tar")
    assert machines.here(*SYNOD, "get", "/a", environment=login).stdout == "1\n"
