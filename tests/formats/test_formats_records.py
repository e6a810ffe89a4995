"""Stored records keep their bytes, and their decoders withstand whatever another client has written."""

import contextlib
import json
import os
import subprocess
import sys
from functools import partial

import pytest

from releases import previous_source
from synod.formats import TEXT_CHARS_MAX, Origin
from synod.formats.services import (
    REQUESTS_MAX,
    BusyKey,
    CallerReport,
    DrainRequest,
    Instance,
    InstanceReport,
    RegistryEntry,
    ReportRequest,
    Table,
    decode_suspects,
)
from synod.formats.settings import SettingsEntry, StoredFields, Version, edits
from synod.formats.state import (
    CALLS_LISTED_MAX,
    CallFields,
    CallSummary,
    KeyTypes,
    ListedCall,
    Location,
    OperationCounts,
    StoredCall,
    UnreachableWorkers,
    Usage,
    WorkerLoad,
    decode_shapes,
    encode_limits,
)
from synod.framework.balance import Endpoint
from synod.framework.http.transport import decode_entry, encode_entry, registration_id_of

RECORDS = [
    (
        Instance("a", "h:1", 0.5, "pem", "s", link=1, version="1.4", synod="0.4.0", public_address="h:2", started_ms=7),
        (
            '{"address":"h:1","weight":0.5,"certificate":"pem","secret":"s","canonical_keys":true,"link":1,'
            '"caller_hash":"","standby":false,"version":"1.4","synod":"0.4.0","public_address":"h:2","started_ms":7,'
            '"is_replaceable":false,"is_atomic":false}'
        ),
    ),
    (Table.of(["b", None, "a"]), '{"instances":["a","b"],"owners":[1,null,0]}'),
    (DrainRequest("ops", "é", 7), '{"by": "ops", "why": "é", "at_ms": 7}'),
    (ReportRequest(0.5, 2.0), '{"share": 0.5, "every_s": 2.0}'),
    (CallerReport({"a": (2, True)}), '{"instances":{"a":[2,1]}}'),
    (
        InstanceReport(1.5, 2, 3, 4, [BusyKey("/k", "PUT", 5.5, 6.5, 7, 8)], has_stalled=True, public_address="h:2"),
        (
            '{"rate":1.5,"running":2,"waiting":3,"keys":4,"requests":[{"key":"/k","method":"PUT","since":5.5,"age":6.5,'
            '"running":7,"waiting":8}],"has_stalled":true,"public_address":"h:2"}'
        ),
    ),
    (
        Version(2, {"a": 1}, {"test": {"a": 2}}, "now", "ops", "é"),
        '{"version": 2, "values": {"a": 1}, "environments": {"test": {"a": 2}}, "at": "now", "by": "ops", "why": "é"}',
    ),
    (
        SettingsEntry("h:1", ("a", "b"), [], 2, "no", "test", ("a",)),
        (
            '{"name": "h:1", "fields": ["a", "b"], "shape": [], "version": 2, "refused": "no", "environment": "test", '
            '"variables": ["a"]}'
        ),
    ),
    (
        WorkerLoad(1, 2, 3, (OperationCounts("é", (1,) * 25, (), 5, ("OSError",)),)),
        (
            f'{{"running":1,"handled":2,"failed":3,"operations":[{{"name":"\\u00e9","total":[{"1," * 24}1],"recent":[],'
            '"failures_in_a_row":5,"causes":["OSError"]}]}'
        ),
    ),
    (
        UnreachableWorkers("h/1", {"a@1": "is silent"}, finds_no_worker=True, missing=("ingest",)),
        '{"caller":"h/1","workers":[{"name":"a@1","reason":"is silent"}],"finds_no_worker":true,"missing":["ingest"]}',
    ),
    (Location("cell"), '{"store": "cell"}'),
    (
        Location("postgresql", "h/d", "7", "--import"),
        '{"store": "postgresql", "database": "h/d", "state_id": "7", "unfinished": "--import"}',
    ),
    (
        CallSummary(3, 2, 1, [(7, 3)], [ListedCall("0a", 7, 1, "f/k", "é")], groups=[]),
        (
            '{"pending":3,"overdue":2,"failing":1,"due":[{"due_ms":7,"count":3}],'
            '"calls":[{"id":"0a","due_ms":7,"failures":1,"to":"f/k","error":"é"}]}'
        ),
    ),
    (
        KeyTypes({"/{}": [["int"]]}, {}, [], 7),
        '{"types": {"/{}": [["int"]]}, "parsers": {}, "path_functions": [], "location_zxid": 7}',
    ),
]

ENTRY = '{"address":"http://h:1","weight":5,"zone":"z","registration":"r"}'

WRONG = ["null", "true", "-1", "1e999", "NaN", "9" * 400, '"\\ud800"', "[]", "[[], {}]", '{"a": [1]}', "[" * 100_000]


def decoder_of(record):
    return partial(Instance.decode, "a") if isinstance(record, Instance) else record.decode


@pytest.mark.parametrize(("record", "stored"), RECORDS, ids=[type(record).__name__ for record, _ in RECORDS])
def test_a_record_keeps_its_bytes_and_may_gain_fields(record, stored):
    assert record.encode() == stored.encode()
    assert decoder_of(record)(stored.encode()) == record
    assert decoder_of(record)(stored[:-1].encode() + b',"later":1}') == record


def test_a_decoder_raises_only_value_error():
    """The dashboard catches no other error."""
    cases = [(decoder_of(record), stored) for record, stored in RECORDS]
    cases += [(RegistryEntry.decode, ENTRY), (StoredFields.decode, '{"shape":[],"description":[]}')]
    for decode, stored in [*cases, (decode_suspects, "{}"), (decode_shapes, "{}")]:
        damaged = [f'{stored[:-1]},"{field}":{value}}}' for field in json.loads(stored) for value in WRONG]
        for data in [b"", b"\xff", b"{}", *map(str.encode, WRONG + damaged)]:
            with contextlib.suppress(ValueError):
                decode(data)


def test_reports_are_cut_to_their_limits():
    rows = [{"key": "k" * 1000, "error": "e" * 1000}] * 100
    data = json.dumps({"requests": rows, "calls": rows, "rate": 1 << 60, "pending": -1}).encode()
    report, summary = InstanceReport.decode(data), CallSummary.decode(data)
    assert [len(request.key) for request in report.requests] == [TEXT_CHARS_MAX] * REQUESTS_MAX
    assert [len(call.error) for call in summary.calls] == [TEXT_CHARS_MAX] * 2 * CALLS_LISTED_MAX
    assert report.rate == summary.pending == 0


def test_callers_use_the_entries_of_other_programs():
    assert encode_entry(Endpoint("a", "http://h:1", 5, "z"), "r") == ENTRY.encode()
    assert decode_entry("a", b'{"address": "h:1", "load": NaN}') == Endpoint("a", "h:1")
    assert decode_entry("a", b'{"address": "h:1", "weight": "5"}').weight == 5
    assert decode_entry("a", b'{"weight": 5}') is None
    assert registration_id_of(b'{"registration": "r"}') == "r"


def test_the_store_of_a_later_version_is_not_taken_for_the_cell():
    assert Location.decode(b'{"store": "later"}').store == "later"
    assert Location.of(b'{"store": "later"}') is None


def test_the_quick_check_for_failures_agrees_with_the_decoder():
    for arguments in ({}, {"error": "x"}, {"a": '"}'}):
        call = StoredCall(StoredCall.name_of(1, "0" * 32), CallFields("f/k", arguments).encoded())
        for stored in (call, call.postponed("", 1), call.postponed("}\\", 1)):
            assert StoredCall.has_failed(stored.value) == bool(stored.fields().failures)


def test_a_quota_counts_no_directories():
    assert Usage.of(b"count=260,bytes=9", encode_limits(5, 0)) == (3, 5, 9, 0)
    assert Usage.of(b"", b"count=-1,bytes=-1=;byteHardLimit=-1") == (0, None, 0, None)


def test_the_name_of_a_contender_tells_its_origin():
    origin, name = Origin("shop", "web1", 7, "2"), "shop.web1.7.2-0123456789abcdef"
    assert (origin.name(name[-16:]), Origin.of(name), Origin.of("0" * 32)) == (name, origin, None)
    assert Origin.of(f"{name}-max3") == origin


def test_edits_tell_null_from_unset_and_one_from_true():
    before, after = Version(1, {"a": 1, "b": 2}), Version(2, {"a": True, "b": 2}, {"test": {"b": None}})
    assert list(edits(before=before, after=after)) == [("", "a", "1", "true"), ("test", "b", None, "null")]


_WRITER = """
from synod.framework.balance import Endpoint
from synod.framework.http.transport import encode_entry
from synod.formats.services import Instance, Table
from synod.formats.settings import Version

print(encode_entry(Endpoint("a", "http://h:1", 5, "z"), "r").decode())
for record in Instance("a", "h:1", 0.5, "pem", "s"), Table.of("ba"), Version(2, {"a": 1}):
    print(record.encode().decode())
"""


@pytest.mark.slow
@pytest.mark.requires("previous-release")
def test_the_records_of_the_previous_release_are_decoded():
    environment = os.environ | {"PYTHONPATH": str(previous_source())}
    written = subprocess.check_output([sys.executable, "-c", _WRITER], env=environment)
    entry, instance, table, version = written.splitlines()
    assert decode_entry("a", entry) == Endpoint("a", "http://h:1", 5, "z")
    assert registration_id_of(entry) == "r"
    assert Instance.decode("a", instance) == Instance("a", "h:1", 0.5, "pem", "s")
    assert (Table.decode(table), Version.decode(version)) == (Table.of("ba"), Version(2, {"a": 1}))
