"""`Jobs` keeps its promises in simulated worlds with all faults."""

import pytest

from framework.jobs.jobs_world import run_world


@pytest.mark.parametrize("seed", [4])
def test_each_tick_runs_once_with_all_faults(seed):
    """Judged when each run begins: no tick twice, no two runs at a time, tokens rise; and none is left out.

    For more seeds: `cd tests; python -m jobs.jobs_world 0 500`.
    """
    outcome = run_world(seed)
    assert outcome.violation is None, outcome.violation
