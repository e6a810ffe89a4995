"""No request passes between a process of this release and one before 0.12.0, and the error says how to upgrade."""

import json

import pytest

import synod
from framework.distributed_system.workers.simulated_workers import simulate, work
from synod.framework.distributed_system.workers.common import Head
from synod.framework.distributed_system.workers.serving import _worker

KINDS = ("read", "write")
FIRST_FIELDS = ("type", "key", "method", "path", "lock_wait_s", "keep_slot_s", "fences", "depth", "trace")
"""All that the head of a caller of 0.11.0 has."""


def test_a_worker_that_is_too_old_gets_no_request(monkeypatch, caplog):
    """The requests go to a current worker as soon as there is one."""

    async def test(deployment):
        caller = await deployment.caller()
        with monkeypatch.context() as patch:
            patch.setattr(_worker, "__version__", "0.11.0")
            await deployment.add_workers(1)
        for kind in KINDS:
            with pytest.raises(synod.NotApplied, match=r"runs synod 0\.11\.0, which is too old\. Upgrade it to 0\.12"):
                await caller.process_request(work(kind, "k", 0))
        await deployment.add_workers(1)
        for kind in KINDS * 5:
            assert await caller.process_request(work(kind, "k", 0))
        assert [run.worker for run in deployment.runs] == [1] * 10

    simulate(test)
    assert "runs synod 0.11.0, which is too old" in caplog.text
    assert "firewall" not in caplog.text


@pytest.mark.parametrize(
    "options", [{}, {"operations": ["order"], "concurrency": {"order": 1}}], ids=["function", "operations"]
)
def test_a_caller_that_is_too_old_is_told_to_upgrade(monkeypatch, options):
    """Its requests keep neither the worker's only slot nor the key."""
    encode = Head.encode

    def encode_first_fields(head):
        fields = json.loads(encode(head))
        return json.dumps({name: fields[name] for name in FIRST_FIELDS}).encode()

    async def test(deployment):
        await deployment.add_workers(1, **options)
        caller = await deployment.caller()
        with monkeypatch.context() as patch:
            patch.setattr(Head, "encode", encode_first_fields)
            for kind in KINDS:
                with pytest.raises(synod.HandlerFailed, match=r"not applied, .* Upgrade the caller to 0\.12\.0 first"):
                    await caller.process_request(work(kind, "k", 0, "order"))
        assert deployment.runs == []
        assert await caller.process_request(work("write", "k", 0, "order"))

    simulate(test)
