"""The benchmark of transfers audits the money, and says which build it measured."""

import contextlib

import pytest
from bench._bank_load import Books, audit, measure
from bench._state_load import Ledger
from bench._state_systems import Instance
from bench.figures._pages import render
from bench.figures._results import load
from bench.peers import SynodCell


@pytest.mark.parametrize(
    ("balances", "error"),
    [
        ([3, 2], None),
        ([2, 3], None),
        ([2, 2], "the bank holds 4"),
        ([3, 3], "the bank holds 6"),
        ([4, 1], "account 0 holds 4"),
        ([1, 4], "account 0 holds 1"),
    ],
)
def test_the_audit_finds_a_partial_a_lost_and_a_repeated_transfer(balances, error):
    """After five deposits, two of three transfers are acknowledged. The third may have been applied."""
    books = Books(2)
    books.deposits.sent[0] = books.deposits.acknowledged[0] = 5
    transfers = books.transfers[2] = Ledger(2)
    transfers.sent[0, 1], transfers.acknowledged[0, 1] = 3, 2
    assert books.failures == 1
    with pytest.raises(RuntimeError, match=error) if error else contextlib.nullcontext():
        books.check(balances)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_the_table_names_the_build(is_compiled):
    parts = load()
    parts["transfers"].conditions["is_compiled"] = is_compiled
    page = render(parts)["bench/README.md"]
    assert ("| With pure-Python replicas | Application |" in page) != is_compiled


@pytest.mark.slow
def test_measured_transfers_pass_the_audit(tmp_path):
    books = Books(4)
    with (
        SynodCell(tmp_path / "cell", 1) as cell,
        Instance(tmp_path / "bank", "bench._bank_app:atomic", cell=cell) as front,
    ):
        assert measure(front, books, 4, 0.1)["cpu_us"] > 0
        audit(front, books)
