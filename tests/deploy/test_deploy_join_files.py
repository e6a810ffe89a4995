"""The files in deploy/join are valid, and have the settings that a cell of `synod run --join` depends on.

`test_deploy_machines.py` runs them.
"""

import re
import shlex
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml

from _docs import ROOT, page
from deploy.deploy_manifest import POD as POD_WITH_CA
from deploy.deploy_manifest import validate
from synod.tools.cli._run import run_service
from synod.tools.cli._stoppable import stoppable
from synod.tools.runner._instance_process import DRAIN_S
from synod.tools.runner._supervisor import KILL_AFTER_S

FILES = Path(__file__).parents[2] / "deploy" / "join"
UNIT = (FILES / "shop.service").read_text()
COMPOSE = yaml.safe_load((FILES / "compose.yaml").read_text())
DOCUMENTS = list(yaml.safe_load_all((FILES / "kubernetes.yaml").read_text()))
HEADLESS, PUBLIC, BUDGET, STATEFUL_SET = DOCUMENTS
SET = STATEFUL_SET["spec"]
POD = SET["template"]["spec"]
(CONTAINER,) = POD["containers"]
VARIABLES = {variable["name"]: variable["value"] for variable in CONTAINER["env"]}
PRE_STOP = CONTAINER["lifecycle"]["preStop"]["exec"]["command"]

REPLICA_STOP_S = 30
"""The replica's wait until the cell can spare it, and its own shutdown."""


def setting(name: str) -> str:
    [value] = re.findall(rf"^{name}=(.*)$", UNIT, flags=re.MULTILINE)
    return value


@pytest.mark.parametrize(
    ("command", "grace_s"),
    [
        (shlex.split(setting("ExecStart")), int(setting("TimeoutStopSec"))),
        (COMPOSE["x-shop"]["entrypoint"], int(COMPOSE["x-shop"]["stop_grace_period"].removesuffix("s"))),
        (CONTAINER["command"], POD["terminationGracePeriodSeconds"] - int(PRE_STOP[-1])),
    ],
    ids=["systemd", "compose", "kubernetes"],
)
def test_the_command_is_valid_and_has_time_to_stop(command: list[str], grace_s: int) -> None:
    """The platform does not kill the replica while an instance may still be draining."""
    assert (Path(command[0]).name, command[1]) == ("synod", "run")
    options = run_service.make_context("run", command[2:]).params
    assert (options["host"], options["port"]) == ("0.0.0.0", 8000)
    assert grace_s >= options["linger"] + 2 * DRAIN_S + KILL_AFTER_S + REPLICA_STOP_S


@pytest.mark.parametrize("command", [shlex.split(setting("ExecStop")), PRE_STOP], ids=["systemd", "kubernetes"])
def test_a_stop_waits_for_the_other_voters_as_long_as_the_manual_says(command: list[str]) -> None:
    assert (Path(command[0]).name, command[1]) == ("synod", "stoppable")
    options = stoppable.make_context("stoppable", command[2:]).params
    assert options["unless_down"]
    assert options["reserve"]
    assert options["wait"] < int(setting("TimeoutStopSec"))
    assert f"up to {options['wait']:g} s" in page("operations/containers")


def test_the_backups_are_beside_the_data_directory() -> None:
    """Its parent is the one place that is writable and persistent, and a recovery may move the data directory aside."""
    for command, data_dir in (
        (shlex.split(setting("ExecStart")), setting("Environment=SYNOD_DATA_DIR")),
        (COMPOSE["x-shop"]["entrypoint"], COMPOSE["x-shop"]["environment"]["SYNOD_DATA_DIR"]),
        (CONTAINER["command"], VARIABLES["SYNOD_DATA_DIR"]),
    ):
        assert Path(run_service.make_context("run", command[2:]).params["backups"]) == Path(data_dir).with_name(
            "backups"
        )


def test_the_containers_have_an_init_process_and_a_temporary_directory() -> None:
    assert POD["shareProcessNamespace"]
    assert {"name": "tmp", "emptyDir": {}} in POD["volumes"]
    for service in COMPOSE["services"].values():
        assert service["init"]
        assert service["tmpfs"][0].startswith("/tmp:")


@pytest.mark.parametrize("path", sorted(FILES.iterdir()), ids=lambda path: path.name)
def test_the_variables_are_set_and_the_secret_is_in_a_file(path: Path) -> None:
    """A misspelled `SYNOD_JOIN` would give each machine a private cell. Anyone can read a unit's `Environment`."""
    names = set(re.findall(r"SYNOD_\w+", path.read_text()))
    assert names == {"SYNOD_JOIN", "SYNOD_SECRET_FILE", "SYNOD_DATA_DIR"}


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """It also leaves the order of the shutdown to `synod run`, and keeps the data in the directory that it may write to."""
    unit = tmp_path / "shop.service"
    unit.write_text(UNIT.replace("/opt/synod/bin/synod", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "shop" in line]) == (0, [])
    assert setting("KillMode") == "mixed"
    assert setting("Environment=SYNOD_DATA_DIR").startswith(f"/var/lib/{setting('StateDirectory')}/")


@pytest.mark.parametrize(
    "unit",
    sorted(unit for folder in ("deploy", "examples") for unit in (ROOT / folder).glob("*/*.service")),
    ids=lambda unit: unit.parent.name,
)
def test_a_child_that_runs_out_of_memory_does_not_stop_its_unit(unit: Path) -> None:
    assert "\nOOMPolicy=continue\n" in unit.read_text().partition("[Service]")[2]


@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (503, 1)])
def test_the_health_command_works_if_it_is_split_at_spaces(status: int, exit_code: int) -> None:
    """That is what podman 4.3 does to it."""

    class Readiness(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Readiness) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        command = " ".join(COMPOSE["x-shop"]["healthcheck"]["test"]).replace(":8000", f":{server.server_port}")
        assert subprocess.run([sys.executable, *command.split()[2:]], check=False).returncode == exit_code


def test_each_listed_container_has_its_name_and_its_own_volume() -> None:
    """None waits for another one, because none becomes healthy alone."""
    services = COMPOSE["services"]
    assert list(COMPOSE["volumes"]) == list(services)
    for name, service in services.items():
        assert service["environment"]["SYNOD_JOIN"].split(",") == list(services)
        assert service["hostname"] == name
        assert service["volumes"] == [f"{name}:{Path(service['environment']['SYNOD_DATA_DIR']).parent}"]
        assert "depends_on" not in service


def test_the_manifest_is_valid_and_restricted() -> None:
    """Each field exists, and the pods have the restrictions of the other manifest."""
    for document in DOCUMENTS:
        validate(document)
    assert POD["securityContext"] == POD_WITH_CA["securityContext"]
    assert CONTAINER["securityContext"] == POD_WITH_CA["containers"][0]["securityContext"]


def test_the_listed_pods_start_together_and_find_each_other_before_they_are_ready() -> None:
    name, service = STATEFUL_SET["metadata"]["name"], HEADLESS["metadata"]["name"]
    assert (SET["podManagementPolicy"], SET["serviceName"]) == ("Parallel", service)
    assert (HEADLESS["spec"]["clusterIP"], HEADLESS["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert VARIABLES["SYNOD_JOIN"].split(",") == [f"{name}-{pod}.{service}" for pod in range(SET["replicas"])]


def test_only_one_voter_is_stopped_at_a_time() -> None:
    """Updates and evictions wait for the readiness that includes the vote, and no two voters share a node."""
    labels = SET["template"]["metadata"]["labels"]
    (apart,) = POD["topologySpreadConstraints"]
    voters = [entry.partition(".")[0] for entry in VARIABLES["SYNOD_JOIN"].split(",")]
    assert apart["labelSelector"]["matchExpressions"][0]["values"] == voters
    assert (apart["maxSkew"], apart["minDomains"], apart["whenUnsatisfiable"]) == (1, len(voters), "DoNotSchedule")
    for selector in (SET["selector"], BUDGET["spec"]["selector"]):
        assert selector["matchLabels"] == labels
    assert HEADLESS["spec"]["selector"] == PUBLIC["spec"]["selector"] == labels
    assert BUDGET["spec"]["maxUnavailable"] == 1
    assert CONTAINER["readinessProbe"]["httpGet"] == {"path": "/.synod/ready", "port": "http"}
    assert not {"livenessProbe", "startupProbe"} & set(CONTAINER)


def test_the_pods_find_their_volume_and_their_secret() -> None:
    """The Secret has the name and the key of the command in the manual."""
    (claim,), (secret, _) = SET["volumeClaimTemplates"], POD["volumes"]
    mounts = {mount["name"]: Path(mount["mountPath"]) for mount in CONTAINER["volumeMounts"]}
    secret_file = Path(VARIABLES["SYNOD_SECRET_FILE"])
    assert mounts == {
        claim["metadata"]["name"]: Path(VARIABLES["SYNOD_DATA_DIR"]).parent,
        secret["name"]: secret_file.parent,
        "tmp": Path("/tmp"),
    }
    created = f"kubectl create secret generic {secret['secret']['secretName']} --from-file={secret_file.name}\n"
    assert created in page("operations/containers")
