"""The table that decides what a write saves."""

from types import SimpleNamespace

import pytest

from synod.framework.service.saving._decision import Facts, decide


@pytest.mark.parametrize(
    ("status", "fact", "with_key", "without_key"),
    [
        (307, "", "SAVE", "SAVE"),
        (307, "has_changes", "SAVE_AND_STORE", "SAVE"),
        (200, "", "SAVE_AND_STORE", "SAVE"),
        (500, "has_failed", "REPLACE", "REPLACE"),
        (500, "has_saved", "DISCARD_AND_STORE", "DISCARD"),
        (402, "has_changed_others", "DISCARD_AND_STORE", "DISCARD"),
        (402, "is_transaction_result", "DISCARD_AND_STORE", "DISCARD"),
        (429, "has_changed_others", "DISCARD", "DISCARD"),
        (500, "has_changed_others", "DISCARD", "DISCARD"),
        (400, "has_changes", "DISCARD", "DISCARD"),
    ],
)
def test_each_row(status, fact, with_key, without_key):
    facts = SimpleNamespace(**{name: name == fact for name in dir(Facts) if not name.startswith("_")})
    assert decide(status, facts, has_idempotency_key=True).name == with_key
    assert decide(status, facts, has_idempotency_key=False).name == without_key


@pytest.mark.parametrize(
    ("status", "raised", "fact", "with_key"),
    [
        (200, 400, "", "DISCARD_AND_STORE"),
        (303, 402, "", "DISCARD_AND_STORE"),
        (307, 402, "has_changes", "DISCARD"),
        (303, 401, "", "DISCARD"),
        (200, 500, "has_changed_others", "DISCARD"),
        (200, 500, "has_saved", "DISCARD_AND_STORE"),
        (200, 500, "has_failed", "REPLACE"),
        (503, 400, "is_transaction_result", "DISCARD"),
    ],
)
def test_a_view_that_has_raised(status, raised, fact, with_key):
    facts = SimpleNamespace(**{name: name == fact for name in dir(Facts) if not name.startswith("_")})
    facts.raised_status = raised
    assert decide(status, facts, has_idempotency_key=True).name == with_key
    assert decide(status, facts, has_idempotency_key=False).name == with_key.removesuffix("_AND_STORE")
