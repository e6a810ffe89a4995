"""The benchmark of a full quota runs every step, and passes its audit."""

import json

import pytest
from bench.quota import main


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_each_step_runs_without_a_failed_request(tmp_path, capsys):
    assert main(["--records", "300", "--data", str(tmp_path)]) == 0
    steps = {(result := json.loads(line))["step"]: result for line in capsys.readouterr().out.splitlines()}
    assert steps["reload"]["requests"] > 0
    assert steps["audit"]["records"] > 300
    assert "live --import" in steps
