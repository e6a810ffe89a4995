"""The alert rules and the Grafana dashboard are valid, and use only metrics that a replica exports."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

import _docs
from _cells import Replica, http, operated
from _waiting import wait_for

FILES = _docs.ROOT / "deploy" / "monitoring"
RULES = [
    rule for group in yaml.safe_load((FILES / "prometheus-rules.yaml").read_text())["groups"] for rule in group["rules"]
]
ALERTS = {rule["alert"]: rule for rule in RULES if "alert" in rule}
DASHBOARD = json.loads((FILES / "grafana-dashboard.json").read_text())
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())] + [
    re.sub(r"label_values\((.*), \w+\)", r"\1", variable["query"])
    for variable in DASHBOARD["templating"]["list"]
    if variable["type"] == "query"
]


def filled_in(query: str) -> str:
    values = {"$job": "synod", "$cell": "prod", "$__rate_interval": "5m"}
    return re.sub(r"\$\w+", lambda name: values[name[0]], query)


def promtool(*arguments: str | Path) -> str:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.requires("promtool")
def test_each_alert_fires_in_a_test_and_a_healthy_cell_is_silent():
    """Prometheus itself checks the rules, and runs their unit tests."""
    assert f"{len(RULES)} rules found" in promtool("check", "rules", FILES / "prometheus-rules.yaml")
    tests = sorted(Path(__file__).parent.glob("alerts_*.yaml"))
    promtool("test", "rules", *tests)
    assert set(re.findall(r'alertname="(\w+)"', "".join(map(Path.read_text, tests)))) == set(ALERTS)


@pytest.mark.requires("promtool")
def test_each_query_of_the_dashboard_parses(tmp_path):
    """Prometheus parses them as recording rules, after Grafana's variables are filled in."""
    rules = [{"record": f"query{number}", "expr": filled_in(query)} for number, query in enumerate(QUERIES)]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert f"{len(QUERIES)} rules found" in promtool("check", "rules", tmp_path / "rules.yaml")


@pytest.mark.requires("promtool")
def test_the_dashboard_counts_once_what_every_replica_exports(tmp_path):
    """Service discovery gives each replica further labels, such as `pod`. A replica that is cut off has old values."""
    gauges = {
        ("synod_findings", 'id="service-down"'): "1x10",
        ("synod_calls_pending", 'service="shop"'): "7x10",
        ("synod_calls_overdue", 'service="shop"'): "3x10",
        ("synod_calls_failing", 'service="shop"'): "2x10",
        ("synod_state_usage_ratio", 'service="shop"'): "0.5x10",
    }
    ready = gauges | {
        ("synod_ready", ""): "1x10",
        ("synod_service_instances", 'service="shop", health="serving"'): "2x10",
        ("synod_leader_changes_total", ""): "0 1 2 3x7",
        ("synod_route_requests_total", 'process="p", outcome="ok"'): "0+60x10",
        ("synod_route_requests_total", 'process="p", outcome="error"'): "0+60x10",
        ("synod_route_requests_total", 'process="q", outcome="ok"'): "0+60x10",
        ("synod_route_restarts_total", 'process="p"'): "0+60x10",
        ("synod_workers", 'service="system:docs", health="serving"'): "4x10",
        ("synod_operation_requests_total", 'process="p", outcome="error"'): "0+60x10",
        ("synod_operation_requests_total", 'process="q", outcome="client_error"'): "0+60x10",
    }
    cut_off = dict.fromkeys(gauges, "99x10") | {("synod_ready", ""): "0x10"}
    totals = {
        "Elections in the last hour": [2],
        "Requests by route": [3],
        "Errors by route": [1],
        "Restarts by route": [1],
        "Instances": [2],
        "Requests by instance": [3],
        "Requests by operation": [2],
        "Errors by operation": [1],
        "Workers by health": [4],
        "Findings": [1],
        "Pending tasks": [7],
        "Overdue and failing tasks": [3, 2],
        "Quota used": [0.5],
    }
    series = [
        {"series": f'{name}{{job="synod", cell="prod", instance="{pod}", pod="{pod}", {labels}}}', "values": values}
        for pod, exported in {"a": ready, "b": ready, "c": cut_off}.items()
        for (name, labels), values in exported.items()
    ]
    panels = {panel["title"]: panel for panel in DASHBOARD["panels"]}
    checks = [
        {
            "expr": f"round(sum({filled_in(target['expr'])}), 0.125)",
            "eval_time": "10m",
            "exp_samples": [{"labels": "{}", "value": total}],
        }
        for title, expected in totals.items()
        for target, total in zip(panels[title]["targets"], expected, strict=True)
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")


def test_a_certificate_from_a_secret_never_expires():
    """It is valid until the year 9999. One from `synod init` is valid for ten years."""
    (panel,) = (panel for panel in DASHBOARD["panels"] if panel["title"] == "Certificate expires in")
    never, year_s = panel["fieldConfig"]["defaults"]["mappings"][0]["options"], 365 * 86_400
    assert 10 * year_s < never["from"] < 8_000 * year_s < never["to"]


def test_cells_are_never_mixed():
    """Each aggregation of a rule keeps the cell's labels, and each panel selects one cell."""
    for rule in RULES:
        for grouping in re.findall(r"\b(?:sum|min|max|count|avg)\b\s*(.{0,16})", rule["expr"]):
            assert grouping.startswith("by (job, cell"), rule
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", ()):
            assert not re.search(r'\b(?:synod_\w+|process_\w+|up)\b(?!\{job="\$job", cell="\$cell")', target["expr"])


def test_a_replica_exports_every_metric_that_is_used(tmp_path):
    """A misspelled or renamed metric would silence an alert, or leave a panel empty."""
    with Replica(tmp_path) as replica:
        families = list(text_string_to_metric_families(http(replica.http_port, "/metrics")[1]))
    samples = {sample.name: sample.value for family in families for sample in family.samples}
    without_samples = {family.name for family in families if family.type == "gauge"}  # they need peers or TLS
    without_samples |= {  # they need a service
        "synod_service_instances",
        *(f"synod_route_{name}_total" for name in ("requests", "restarts")),
        *(f"synod_route_seconds_{part}" for part in ("bucket", "count")),
    }
    without_samples |= {"synod_operation_requests_total", "synod_operation_seconds_bucket"}  # they need a worker
    declared = {one.name for one in families}
    assert {
        "synod_service_instances",
        "synod_route_requests",
        "synod_route_restarts",
        "synod_route_seconds",
    } <= declared
    assert {"synod_operation_requests", "synod_operation_seconds"} <= declared
    used = set(re.findall(r"\b(?:synod|process)_\w+", " ".join([*QUERIES, *(rule["expr"] for rule in RULES)])))
    assert "synod_backup_last_timestamp_seconds" in used
    assert used <= {*samples, *without_samples}
    assert (samples["synod_voters"], samples["synod_voter"]) == (1, 1)


@pytest.mark.slow
def test_the_digest_slot_survives_a_restart(tmp_path):
    """If it fell to 0, `SynodStateChecksStopped` would fire in every quiet cell after a restart."""

    def digest_slot() -> float:
        return float(re.findall(r"^synod_digest_slot (.*)", http(replica.http_port, "/metrics")[1], re.MULTILINE)[0])

    with Replica(tmp_path) as replica:
        operated("backup", str(tmp_path / "backup"), cell=replica.hosts)  # it takes a digest and a snapshot
        before = digest_slot()
        replica.stop()
        replica.start()
        wait_for(lambda: digest_slot() >= before > 0, "the digest slot from before the restart")


def test_the_manual_lists_each_critical_alert():
    """The table has the same critical alerts as the file."""
    listed = {row[0].strip("`") for row in _docs.rows(_docs.page("operations/monitoring"), "alerts")}
    assert listed == {name for name, rule in ALERTS.items() if rule["labels"]["severity"] == "critical"}
