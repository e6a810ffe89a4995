"""The bank of the guide to transactions behaves as the page says."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
from fastapi.testclient import TestClient

from _docs import example, page
from _waiting import PATIENCE_S
from synod.testing import CellFixture

GUIDE = page("guide/transactions")
BANK = "\n".join(example(GUIDE, name) for name in ("bank", "bank-savepoint", "bank-transfer"))

pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.fixture
def bank(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType("bank")
    monkeypatch.setitem(sys.modules, "bank", module)
    exec(compile(BANK, "bank.py", "exec", dont_inherit=True), vars(module))
    return module


def balances(client: TestClient, *names: str) -> list[int]:
    return [client.get(f"/accounts/{name}").json()["balance"] for name in names]


def test_the_requests_get_the_responses_that_are_shown(bank: ModuleType) -> None:
    lines = example(GUIDE, "bank-requests").splitlines()
    with TestClient(bank.app) as client:
        for command, response in zip(lines[::2], lines[1::2], strict=True):
            path = command.partition(":8000")[2].rstrip("'")
            assert client.request("POST" if "POST" in command else "GET", path).text == response
        assert client.post("/accounts/a/pay?to=a&amount=1").status_code == 409


def test_a_declined_debit_leaves_the_payer_unchanged(bank: ModuleType) -> None:
    with TestClient(bank.app) as client:
        assert [client.post("/purchases?payer=a&backup=b&amount=70").status_code for _ in range(3)] == [200, 200, 402]
        assert balances(client, "a", "b", "shop") == [30, 30, 240]


@pytest.mark.usefixtures("bank")
def test_the_test_with_restarts_passes(synod_cell: CellFixture) -> None:
    names = {}
    exec(example(GUIDE, "bank-test"), names)
    names["test_a_restart_pays_once"](synod_cell)


@pytest.mark.slow
def test_the_script_transfers_once_when_it_runs_twice(bank: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "bank.py").write_text(BANK)
    command = [sys.executable, "-c", example(GUIDE, "bank-script")]
    with TestClient(bank.app) as client:
        for _ in range(2):
            subprocess.run(command, cwd=tmp_path, timeout=2 * PATIENCE_S, check=True)
        assert balances(client, "a", "b") == [80, 120]
