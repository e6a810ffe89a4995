"""The guide to load balancing agrees with the code."""

from _docs import page, rows
from synod.balance import POLICY_NAMES


def test_every_policy_is_explained() -> None:
    """The guide has the names that a user may write."""
    text = page("guide/load-balancing")
    assert {row[0].strip("`") for row in rows(text, "policies")} == set(POLICY_NAMES)
