"""deploy/kubernetes.yaml is valid, and its parts match each other and the replica's config."""

import copy
import socket

import pytest
import yaml

from deploy.deploy_manifest import DOCUMENTS, MANIFEST, POD, SET, kubernetes_validate, validate
from synod.certs import Bundle, Files, load
from synod.server import load_config

(CONTAINER,) = POD["containers"]


@pytest.mark.parametrize("kind", DOCUMENTS)
def test_every_document_is_valid_for_the_schema(kind):
    """Each field exists and has the right type."""
    validate(DOCUMENTS[kind])


def test_the_operators_pod_is_valid_and_finds_its_login():
    """It uses the image and the user of the replicas, and only its group can read the login."""
    pod = yaml.safe_load((MANIFEST.parent / "kubernetes-admin.yaml").read_text())
    validate(pod)
    spec = pod["spec"]
    (container,), (volume, _) = spec["containers"], spec["volumes"]
    (mount, temporary), (variable,) = container["volumeMounts"], container["env"]
    assert temporary["mountPath"] == "/tmp"
    assert (container["image"], spec["securityContext"]) == (CONTAINER["image"], POD["securityContext"])
    assert container["securityContext"] == CONTAINER["securityContext"]
    assert variable == {"name": "SYNOD_CONFIG", "value": f"{mount['mountPath']}/client.toml"}
    assert (mount["name"], volume["secret"]["defaultMode"]) == (volume["name"], 0o440)


def test_a_misspelt_field_is_found():
    """This holds at every level, so the previous test is meaningful."""
    for path in (("podManagementPolicy",), ("template", "spec", "securityContext", "runAsNonRoot")):
        wrong = copy.deepcopy(DOCUMENTS["StatefulSet"])
        place = wrong["spec"]
        for key in path[:-1]:
            place = place[key]
        place[path[-1].replace("o", "0", 1)] = place.pop(path[-1])
        with pytest.raises(kubernetes_validate.ValidationError, match="Additional properties"):
            validate(wrong)


def test_the_config_of_the_pods_serves_each_of_them(tmp_path, monkeypatch):
    """One config and one certificate fit all pods, with the names and ports of the Service."""
    hosts = [f"synod-{pod}.{SET['serviceName']}" for pod in range(SET["replicas"])]
    bundle = Bundle.create(tmp_path / "prod", hosts)
    room = bundle.issue_shared()
    path = tmp_path / "replica.toml"
    text = DOCUMENTS["ConfigMap"]["data"]["replica.toml"]
    path.write_text(text.replace("/etc/synod-tls", str(room)).replace("0" * 32, bundle.cell_id))
    ports = {port["name"]: port["port"] for port in DOCUMENTS["Service"]["spec"]["ports"]}
    assert ports == {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    for pod, host in enumerate(hosts):
        monkeypatch.setattr(
            socket, "gethostname", lambda pod=pod: f"{DOCUMENTS['StatefulSet']['metadata']['name']}-{pod}"
        )
        found = load_config(str(path))
        assert (found.id, found.log) == (pod + 1, "json")
        assert found.http_address == f"{host}:{ports['http']}"
        assert (found.client.port, found.peer.port) == (ports["client"], ports["peer"])
        assert [str(member.address) for member in found.peers] == [f"{name}:{ports['peer']}" for name in hosts]
    assert found.tls == Files(room / "ca.pem", room / "replica.pem", room / "replica.key")
    assert len(load(found.tls).names) == len(hosts)


def test_pods_start_together_and_find_each_other_before_they_are_ready():
    """A new cell starts when all replicas are connected, so no pod may wait for another one's start or readiness."""
    service = DOCUMENTS["Service"]
    assert SET["podManagementPolicy"] == "Parallel"
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert SET["serviceName"] == service["metadata"]["name"]


def test_the_labels_select_the_pods():
    """A selector that matches nothing is valid, but useless."""
    labels = SET["template"]["metadata"]["labels"]
    budget = DOCUMENTS["PodDisruptionBudget"]["spec"]
    affinity = POD["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert DOCUMENTS["Service"]["spec"]["selector"] == labels
    for selector in (SET["selector"], budget["selector"], affinity[0]["podAffinityTerm"]["labelSelector"]):
        assert selector["matchLabels"] == labels
    assert budget["maxUnavailable"] == 1


def test_probes_use_https_and_wait_for_the_log():
    """A replica does not answer before it has read its log.

    A restart during that time would make it start over without end.
    """
    paths = {"startupProbe": "/healthz", "livenessProbe": "/healthz", "readinessProbe": "/readyz"}
    for probe, path in paths.items():
        assert CONTAINER[probe]["httpGet"] == {"path": path, "port": "http", "scheme": "HTTPS"}
    assert CONTAINER["startupProbe"]["periodSeconds"] * CONTAINER["startupProbe"]["failureThreshold"] >= 3600


def test_a_pod_waits_until_it_may_stop():
    """This wait is shorter than the grace period."""
    *command, wait = CONTAINER["lifecycle"]["preStop"]["exec"]["command"]
    assert command == ["synod", "stoppable", "/etc/synod/replica.toml", "--reserve", "--wait"]
    assert int(wait) + 30 <= POD["terminationGracePeriodSeconds"]


def test_pods_fulfil_the_restricted_standard():
    """So they run in namespaces that enforce it. Only the volume is writable."""
    context = POD["securityContext"]
    assert context["runAsNonRoot"] is True
    assert context["runAsUser"] == context["runAsGroup"] == context["fsGroup"] == 10001
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}
    assert CONTAINER["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    assert set(CONTAINER["resources"]["requests"]) == {"cpu", "memory"}


def test_every_mount_has_its_volume():
    """Each pod has its own claim for data.

    The rest comes from the ConfigMap, and from the Secret of the file's first lines.
    """
    (claim,) = SET["volumeClaimTemplates"]
    volumes = {volume["name"]: volume for volume in POD["volumes"]}
    mounts = {mount["name"]: mount["mountPath"] for mount in CONTAINER["volumeMounts"]}
    assert set(mounts) == {claim["metadata"]["name"], *volumes}
    assert mounts[claim["metadata"]["name"]] == "/var/lib/synod"
    assert volumes["config"]["configMap"]["name"] == DOCUMENTS["ConfigMap"]["metadata"]["name"]
    assert f"create secret generic {volumes['tls']['secret']['secretName']} " in MANIFEST.read_text()
