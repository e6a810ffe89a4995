"""Run the deployment files and the procedures of the manual: in containers as a manifest describes them, and under systemd."""

import json
import os
import re
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from bench._join_machines import APP
from deploy_machines import ROOT, Machines

from _cells import SYNOD
from _docs import example, page
from _waiting import wait_for
from synod.certs import Bundle, Pair, Request, issue, replica_uri

pytestmark = [pytest.mark.slow, pytest.mark.requires("machines"), pytest.mark.timeout(900)]

PODS = [f"synod-{number}.synod" for number in range(3)]
HOSTS = [f"db{number}.example.com" for number in range(1, 5)]
ALONE = "db5.example.com"
SPARE = "db9.example.com"
SHOP_PODS = [f"shop-{number}.shop-cell" for number in range(3)]
SHOP_CONTAINERS = ["shop1", "shop2", "shop3"]
SHOP_HOSTS = ["web1", "web2", "web3"]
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
    names = [*PODS, *HOSTS, ALONE, SPARE, "app1.example.com", *SHOP_PODS, *SHOP_CONTAINERS, *SHOP_HOSTS, "app1"]
    names += ["cell", "worker"]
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


def claimed(volume: Path) -> Path:
    """Prepare a volume as a kubelet does before each mount: a file system in which the pod's group may use every file."""
    (volume / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in (volume, *volume.rglob("*")):
        os.chown(path, -1, 10001)
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
    return volume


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
        machines.start(name, "synod", *options_of(pod, {**shared, "data": claimed(tmp_path / name)}))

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

USER_WITH_OWN_CA = """\
laptop$ synod user add app && synod user renew app --out app.toml && scp app.toml app1.example.com:
...
app1$ SYNOD_CONFIG=$PWD/app.toml synod lock /locks/nightly -- sh -c 'echo "token $SYNOD_FENCING_TOKEN"'
token 228410851174411
laptop$ synod user remove app
app can no longer log in
...
"""


class Guide:
    """Follows procedures of docs/operations: runs each command on the machine of its prompt, and compares the output.

    Numbers may differ, and so may the leader, times and connections. If the line before a block lists machines, as in
    "`db1`, `db2` and `db3`", the commands of the first run on all of them. A last line `...` stands for the rest of the output.
    """

    def __init__(self, machines: Machines, laptop: Path, domain: str = ".example.com") -> None:
        self._machines = machines
        self._domain = domain
        self._laptop = laptop
        programs = laptop / "bin"
        programs.mkdir()
        (programs / "scp").write_text(SCP)
        (programs / "scp").chmod(0o755)
        self._exports = {"laptop": [f"export PATH={programs}:{Path(sys.executable).parent}:$PATH"]}

    def follow(self, name: str, section: str, cell: str = "web1,web2,web3") -> None:
        """Run the commands in the `console` blocks of a page's section, with these addresses for the cell."""
        text = page(f"operations/{name}").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
        blocks = re.findall(r"^([^\n]*)\n+ *```console\n(.*?)^ *```", text, flags=re.DOTALL | re.MULTILINE)
        assert blocks, f"{name}.md has no commands in a section {section!r}"
        for introduction, block in blocks:
            listed = re.search(r"`(\w+\d)`, `(\w+\d)` and `(\w+\d)`", introduction)
            self.run(textwrap.dedent(block).replace("web1,web2,web3", cell), listed.groups() if listed else ())

    def run(self, console: str, group: tuple[str, ...] = ()) -> None:
        """Run the commands of a console session. A command for a machine in `group` runs on the whole group."""
        steps = re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", console, flags=re.MULTILINE)
        assert steps, console
        for where, command, expected in steps:
            if command.startswith("export "):
                self._exports.setdefault(where, []).append(command)
                continue
            for machine in group if where in group else (where,):
                self._do(machine, command, expected)

    def _do(self, where: str, command: str, expected: str) -> None:
        """Run a command, and repeat it after a temporary failure: an election, or a replica that is behind."""
        script = "\n".join([*self._exports.get(where, []), "exec 2>&1", command.replace("sudo ", "")])
        until = time.monotonic() + START_S
        while True:
            if where == "laptop":
                done = self._machines.here("bash", "-c", script, cwd=self._laptop, check=False)
            else:
                done = self._machines.on(where + self._domain, "bash", "-c", f"cd /var/tmp\n{script}", check=False)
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


@pytest.mark.thorough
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
    guide.follow("own-ca", "Create the cell")
    guide.run(USER_WITH_OWN_CA)

    login = {"SYNOD_CONFIG": str(tmp_path / "prod" / "admin" / "client.toml")}
    machines.here(*SYNOD, "create", "-p", "/app/flag", "on", environment=login)
    guide.follow("backup", "Take a backup")
    machines.here("cp", "monday.synod", "rescued.synod", cwd=tmp_path)
    guide.follow("own-ca", "Restore a backup")
    machines.here(*SYNOD, "rm", "-r", "/app", environment=login)
    guide.follow("backup", "Restore data into a running cell", cell=f"{first}:2181")
    assert machines.here(*SYNOD, "get", "/app/flag", environment=login).stdout == "on\n"

    guide.follow("own-ca", "Restart or upgrade a replica")
    guide.follow("own-ca", "Renew certificates")
    guide.run("laptop$ synod certs check prod/admin/client.toml\n...\n")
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
    guide.follow("own-ca", "Replace a replica")
    guide.follow("own-ca", "Add a replica")
    members = json.loads(machines.here(*SYNOD, "member", "list", "--json", environment=login).stdout)["members"]
    assert [(member["role"], member["incarnation"]) for member in members] == [("voter", n) for n in (1, 1, 2, 1)]
    guide.run("laptop$ synod member remove 1\n...\n")
    ended = ["failed", "1", "1"]
    wait_for(
        lambda: unit(first, "ExecMainStatus", "NRestarts") == ended, "the end of a replica that was removed", START_S
    )
    machines.on(SPARE, "systemctl", "stop", "synod")
    assert unit(SPARE, "Result") == ["inactive", "success"]


@pytest.mark.thorough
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
    told = re.search(r"files aside: `(.*)`", install(bundle / f"{ALONE}.tar", check=False))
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


# -- with --join ---------------------------------------------------------------------------------------------


REQUEST = """
import sys, urllib.request as r
request = r.Request(sys.argv[2], method=sys.argv[1], headers={"Idempotency-Key": sys.argv[3]})
print(r.build_opener(r.ProxyHandler({})).open(request, timeout=10).read().decode())
"""

CURL = """#!/usr/bin/python3
import sys, urllib.request as r
try:
    r.build_opener(r.ProxyHandler({})).open(sys.argv[-1])
except OSError:
    sys.exit(22)
"""
"""The machines have no curl."""


def ask(machines: Machines, name: str, method: str, path: str, idempotency_key: str = "none") -> str:
    """Repeat a request to the service on a machine until it succeeds, and return the body."""
    command = (sys.executable, "-c", REQUEST, method, f"http://{machines.addresses[name]}:8000{path}", idempotency_key)
    return wait_for(lambda: machines.here(*command, check=False).stdout, f"{path} at {name}", START_S).strip()


def check_containers(
    machines: Machines,
    names: Sequence[str],
    volumes: Path,
    start: Callable[[str, Path], None],
    wait_ready: Callable[[str], object],
) -> None:
    """Three containers form a cell. One is replaced and keeps its volume, then one loses it, and no write is lost."""
    try:
        for name in names:
            start(name, volumes / name)
        for name in names:
            wait_ready(name)
        assert ask(machines, names[0], "POST", "/items/a", "first") == "1"
        for name, volume in ((names[0], names[0]), (names[1], "empty")):
            assert machines.on(name, "synod", "stoppable", "--wait=300").stdout.startswith("stoppable")
            machines.here("podman", "stop", "--time=120", name)
            assert machines.here("podman", "inspect", "--format={{.State.ExitCode}}", name).stdout == "0\n"
            machines.here("podman", "rm", name)
            start(name, volumes / volume)
            wait_ready(name)
        assert ask(machines, names[1], "POST", "/items/a", "second") == "2"
        listed = wait_for(
            lambda: machines.on(names[2], "synod", "member", "list", "--json", check=False).stdout, "a list"
        )
        members = [(member["role"], member["incarnation"]) for member in json.loads(listed)["members"]]
        assert members == [("voter", 1), ("voter", 2), ("voter", 1)]
        machines.on(names[2], "sh", "-c", "synod backup - > /tmp/backup")
    finally:
        for name in names:
            print(name, machines.here("podman", "logs", name, check=False).stderr)
        machines.here("podman", "rm", "--force", "--ignore", "--time=0", *names)


def with_application(directory: Path, command: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Return the options of podman that turn the image `synod` into the image `shop`, and run a command in it."""
    (directory / "app").mkdir(exist_ok=True)
    (directory / "app" / "shop.py").write_text(APP)
    options = [f"--volume={directory / 'app'}:/app:ro", "--workdir=/app", f"--entrypoint={json.dumps(command)}"]
    return [*options, *(f"--env={name}={value}" for name, value in variables.items())]


@pytest.mark.thorough
def test_the_pods_of_a_service_are_its_cell(machines: Machines, tmp_path: Path) -> None:
    """They have the command, variables, user, volumes, Secret and probe of deploy/join/kubernetes.yaml."""
    *_, stateful_set = yaml.safe_load_all((ROOT / "deploy" / "join" / "kubernetes.yaml").read_text())
    pod = stateful_set["spec"]["template"]["spec"]
    (container,), (volume, _) = pod["containers"], pod["volumes"]
    files = {"synod-secret": machines.here(*SYNOD, "secret").stdout}
    secret = projected(tmp_path / "secret", files, volume["secret"]["defaultMode"])
    options = with_application(tmp_path, container["command"], {v["name"]: v["value"] for v in container["env"]})

    def start(name: str, data: Path) -> None:
        volumes = {"secret": secret, "data": claimed(data), "tmp": claimed(tmp_path / f"tmp-{name}")}
        machines.start(name, "synod", *options, *options_of(pod, volumes))

    probe = container["readinessProbe"]["httpGet"]["path"]
    check_containers(machines, SHOP_PODS, tmp_path, start, lambda name: ask(machines, name, "GET", probe))


@pytest.mark.thorough
def test_the_containers_of_the_compose_file_are_a_cell(machines: Machines, tmp_path: Path) -> None:
    """They have the command, variables, user, volumes, secret and health check of deploy/join/compose.yaml."""
    services = yaml.safe_load((ROOT / "deploy" / "join" / "compose.yaml").read_text())["services"]
    [create] = re.findall(
        r"^#   (.*synod secret.*)", (ROOT / "deploy/join/compose.yaml").read_text(), flags=re.MULTILINE
    )
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    machines.here("sh", "-c", create.replace("sudo ", ""), cwd=tmp_path, environment=path)

    def start(name: str, data: Path) -> None:
        service = services[name]
        (secret,), (volume,) = service["secrets"], service["volumes"]
        assert service["read_only"]
        machines.start(
            *(name, "synod", "--read-only", "--read-only-tmpfs=false", f"--user={service['user']}"),
            *with_application(tmp_path, service["entrypoint"], service["environment"]),
            *(f"--cap-drop={capability}" for capability in service["cap_drop"]),
            *(f"--tmpfs={mount}" for mount in service["tmpfs"]),
            f"--volume={tmp_path / secret}:/run/secrets/{secret}:ro",
            f"--volume={data.name}:{volume.partition(':')[2]}",  # a named volume, which gets the image's owner
        )

    def wait_healthy(name: str) -> None:
        _, *check = services[name]["healthcheck"]["test"]
        wait_for(lambda: machines.on(name, *check, check=False).returncode == 0, f"the health of {name}", START_S)

    check_containers(machines, SHOP_CONTAINERS, tmp_path, start, wait_healthy)


@pytest.mark.thorough
def test_the_development_cell_keeps_its_data_in_new_containers(machines: Machines, tmp_path: Path) -> None:
    """They have the commands, variables, volume and health check of deploy/development/compose.yaml."""
    services = yaml.safe_load((ROOT / "deploy" / "development" / "compose.yaml").read_text())["services"]
    create, _ = example(page("operations/containers"), "development-cell").splitlines()
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    machines.here("sh", "-c", create, cwd=tmp_path, environment=path)

    def start(name: str, option: str) -> None:
        service = services[name]
        machines.start(
            *(name, service["image"], option, f"--env-file={tmp_path / service['env_file']}"),
            *(f"--env={variable}={value}" for variable, value in service["environment"].items()),
            command=service.get("command", ()),
        )

    _, *check = services["cell"]["healthcheck"]["test"]
    for runs in (1, 2):
        start("cell", f"--volume={services['cell']['volumes'][0]}")
        wait_for(lambda: machines.on("cell", *check, check=False).returncode == 0, "the health of the cell", START_S)
        start("worker", f"--entrypoint={json.dumps(services['worker']['entrypoint'])}")
        machines.here("podman", "wait", "worker")
        logs = machines.here("podman", "logs", "worker")
        assert logs.stdout == f"{runs}\n", logs.stderr
        machines.here("podman", "rm", "--force", *services)


@pytest.mark.thorough
def test_the_guide_leads_to_a_service_that_is_its_own_cell(machines: Machines, tmp_path: Path) -> None:
    """The steps of docs/operations/deploy.md work with deploy/join/shop.service, and so do a reload and a crash."""

    def log(name: str) -> str:
        return machines.on(name, "journalctl", "--unit=shop", "--output=cat").stdout

    guide, first = Guide(machines, tmp_path, domain=""), SHOP_HOSTS[0]
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "shop.py").write_text(APP)
    (tmp_path / "curl").write_text(CURL)
    (tmp_path / "curl").chmod(0o755)
    for name in SHOP_HOSTS:
        machines.start_machine(name)
        machines.copy(tmp_path / "shop", name, "/srv/shop")
        machines.copy(tmp_path / "curl", name, "/usr/local/bin/curl")
    machines.start("app1", "synod", "--user=0", "--entrypoint=sleep", command=["infinity"])
    try:
        guide.follow("deploy", "Start the machines")
        assert ask(machines, first, "POST", "/items/a", "first") == "1"
        guide.follow("deploy", "Run operator commands")
        guide.follow("security", "Add a user")
        guide.follow("deploy", "Deploy a new release")
        assert "shop.service: Deactivated successfully" in log(first)

        machines.on(first, "systemctl", "reload", "shop")
        wait_for(lambda: "all instances were restarted" in log(first), "the end of the reload", START_S)
        machines.on(first, "sed", "-i", "1i import missing", "/srv/shop/shop.py")
        assert machines.on(first, "systemctl", "reload", "shop", check=False).returncode != 0
        machines.on(first, "sed", "-i", "1d", "/srv/shop/shop.py")
        machines.on(first, "systemctl", "kill", "--signal=KILL", "shop")
        assert ask(machines, first, "POST", "/items/a", "second") == "2"

        _, second, third = SHOP_HOSTS
        machines.on(second, "systemctl", "stop", "shop")
        machines.on(first, "systemctl", "stop", "--no-block", "shop")
        wait_for(lambda: "waiting up to 300 s" in log(first), "a stop that waits", START_S)
        assert ask(machines, third, "POST", "/items/a", "third") == "3"
        machines.on(second, "systemctl", "start", "shop")
        machines.on(first, "systemctl", "stop", "shop")
        assert ask(machines, third, "POST", "/items/a", "fourth") == "4"
        assert (tmp_path / "synod-secret").read_text().strip() not in log(first)
    finally:
        print(log(first))
        machines.here("podman", "rm", "--force", "--time=0", *SHOP_HOSTS, "app1")
