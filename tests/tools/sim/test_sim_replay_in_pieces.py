"""The guarantees hold under all faults when each start leaves almost its whole log on disk, and reads it in pieces."""

import pytest

from synod.core.storage._unloaded import UnloadedEntries
from synod.tools.sim import _machine, run_seed
from synod.tools.sim._machine import Machine

pytestmark = pytest.mark.slow


@pytest.fixture
def long_starts(monkeypatch) -> list[UnloadedEntries]:
    """Make each start load only its last chosen slot. Returns what the starts have left on disk."""
    found = []
    new_replica, stopped = Machine._new_replica, Machine._stopped

    def counted(machine, store, **arguments):
        if store.recovered.unloaded is not None:
            found.append(store.recovered.unloaded)
        return new_replica(machine, store, **arguments)

    def restarted_after_a_failed_read(machine, reason):
        if "cannot read its log" not in reason or not reason.endswith("injected"):
            stopped(machine, reason)
            return
        machine.kill(power_cut=False)
        machine.world.after(100_000, "restart", machine.id)

    monkeypatch.setattr(_machine, "LOADED_BYTES", 1)
    monkeypatch.setattr(Machine, "_new_replica", counted)
    monkeypatch.setattr(Machine, "_stopped", restarted_after_a_failed_read)
    return found


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 300), marks=pytest.mark.thorough)], ids=str)
def test_no_guarantee_is_violated(seeds, long_starts) -> None:
    violations = {seed: violation for seed in seeds if (violation := run_seed(seed).violation)}
    assert not violations
    assert len(long_starts) > len(seeds)
    assert any(unloaded.changes for unloaded in long_starts)
