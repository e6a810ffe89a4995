"""`synod proxy` in a deployment: its systemd unit, and the events of `deploy_proxy.py`."""

import subprocess
import sys
from pathlib import Path

import pytest

from _docs import ROOT
from deploy.deploy_scenarios import output_of


@pytest.mark.slow
@pytest.mark.requires("namespaces", "haproxy")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rounds", [1, pytest.param(4, marks=pytest.mark.thorough)])
def test_no_write_is_doubled_and_none_fails_while_a_majority_lives(rounds: int, tmp_path: Path) -> None:
    """Callers never retry. Only a write in transit at a power loss may fail. `pytest -s` shows the counts of each event."""
    output = output_of(Path(__file__).with_name("deploy_proxy.py"), tmp_path, rounds)
    print(output)
    assert output.count(" 0 doubled, 0 lost") == 7 * rounds


@pytest.mark.slow
@pytest.mark.requires("root", "namespaces", "haproxy", "certbot")
@pytest.mark.timeout(300)
def test_the_recipe_for_https_works_as_printed(tmp_path: Path) -> None:
    """certbot gets a certificate from Pebble, and renews it under load."""
    assert "renewed without a failed request" in output_of(Path(__file__).with_name("deploy_https.py"), tmp_path)


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """HAProxy must not get systemd's SIGTERM, which would end the requests in flight."""
    text = (ROOT / "deploy" / "proxy" / "shop-proxy.service").read_text()
    unit = tmp_path / "shop-proxy.service"
    unit.write_text(text.replace("/opt/synod/bin/synod", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "shop" in line]) == (0, [])
    assert "\nKillMode=mixed\n" in text
