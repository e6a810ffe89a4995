"""The benchmark of exclusion sends the load that its rows name, and counts only writes that were done."""

import json
import socket
from array import array
from collections import Counter

import pytest
from bench._keyed_report import paired
from bench._report import spread
from bench.keys import Row, Writer, main, requests_of

OK = b"HTTP/1.1 200 OK\r\nsynod-fencing-token: 7\r\nContent-Length: 2\r\nserver: x\r\n\r\n{}"
BUSY = b"HTTP/1.1 423 Locked\r\ncontent-length: 12\r\n\r\nlocked by 17"


@pytest.fixture
def writer():
    with socket.create_server(("127.0.0.1", 0)) as server:
        made = Writer(server.getsockname()[1], [b"a", b"b"], 0)
        yield made
        made.close()


def test_an_answer_counts_when_it_is_whole(writer):
    """It may come in any number of parts."""
    latencies = array("d")
    for _ in range(2):
        assert writer.next() in (b"a", b"b")
        assert [writer.take(OK[at : at + 1], 1e9, latencies) for at in range(len(OK))] == [0] * (len(OK) - 1) + [1]
        assert not writer.waiting()
    assert len(latencies) == 2


def test_a_refused_write_is_no_write(writer):
    """It would make a way that refuses look fast."""
    latencies = array("d")
    writer.next()
    assert writer.take(BUSY, 1.0, latencies) == 1
    assert (writer.refused, len(latencies)) == (1, 0)


def test_keys_are_asked_for_as_the_row_says():
    """Uniformly, or the n-th key with 1/n of the first one's requests."""
    uniform, zipf = (Counter(requests_of(Row(1, zipf=zipf))) for zipf in (False, True))
    assert len(uniform) == len(zipf) == 500
    assert max(uniform.values()) < 3 * min(uniform.values())
    [(first, most), (_, second), *_] = zipf.most_common()
    assert b"/items/0 " in first
    assert 1.7 < most / second < 2.3


def test_no_idempotency_key_is_sent_twice():
    """Not by another connection either: a service would take the request for a retry."""
    requests = requests_of(Row(1, idempotent=True))[:2]
    with socket.create_server(("127.0.0.1", 0)) as server:
        writers = [Writer(server.getsockname()[1], requests, 0) for _ in range(2)]
        sent = {writer.next().partition(b"idempotency-key: ")[2] for writer in writers for _ in range(5)}
        for writer in writers:
            writer.close()
    assert len(sent) == 10


def test_a_ratio_compares_turns_of_the_same_round():
    """Then a machine that slows down for some rounds does not change it."""
    rates = {"bare": [100, 1_000, 400], "Service": [80, 700, 360]}
    load = {"ways": {way: {"turns": [{"rate": rate} for rate in turns]} for way, turns in rates.items()}}
    assert spread(paired(load, "Service", "bare"), ".2f") == "0.80 (0.75 to 0.85)"


@pytest.mark.thorough
def test_the_benchmark_runs(tmp_path):
    """With real instances and a real cell, also over TLS and with a caller that knows the owners of the keys."""
    main(["--smoke", "--ways", "Service|KeyedRequests", "--json", str(tmp_path / "keys.json")])
    [load] = json.loads((tmp_path / "keys.json").read_text())["loads"]
    assert set(load["ways"]) == {"bare", "Service", "Service, TLS", "Service, table", "KeyedRequests"}
    assert all(turn["rate"] > 0 for way in load["ways"].values() for turn in way["turns"])
