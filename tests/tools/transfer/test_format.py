"""The export format: every value comes back, and anything invalid is refused with its line."""

from __future__ import annotations

import gzip
import io
import json
import tracemalloc
from base64 import b64encode
from datetime import UTC, datetime, timedelta, timezone

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paxoskv import Entry
from paxoskv._base.gateway_keys import with_flags
from paxoskv.limits import MAX_VALUE_BYTES, MAX_VALUE_DEPTH
from paxoskv.member.backup.table import open_table
from paxoskv.tools.jsonvalues import TYPE_TAGS
from paxoskv.tools.transfer import _json_stream
from paxoskv.tools.transfer.exporting import exporting
from paxoskv.tools.transfer.reading import InputError, read_input
from paxoskv.values import encode_value, to_entry

GOOD = b'{"key":"a","val":1}\n'
CONSUL = json.dumps(
    [
        {"key": "a/", "flags": 0, "value": ""},
        {"key": "a/b", "flags": 2**64 - 1, "value": "/wA="},
        {"key": "é", "flags": 0, "value": "MQ=="},
    ],
    indent="\t",
    ensure_ascii=False,
)


def export(*entries):
    output = io.BytesIO()
    with exporting(output, print) as exporter:
        for entry in entries:
            exporter.add(entry)
    return output.getvalue()


def read(data):
    with open_table() as table:
        read_input(io.BytesIO(data), "FILE", table, print)
        return [to_entry(key, 0, value) for key, _, value in table.values()]


def assert_comes_back(entry):
    (found,) = read(export(entry))
    assert (found.key, found.ttl) == (entry.key, entry.ttl)
    assert encode_value(found.val) == encode_value(entry.val)  # 1, 1.0 and True differ


CHARACTERS = [*'a"\\\0\n\x85é\u2028\ufeff😀']
TEXTS = st.lists(st.sampled_from(CHARACTERS), max_size=4).map("".join)
ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-9, minutes=-30))])
TIMES = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)
KEYS = st.sampled_from([*sorted(TYPE_TAGS), "$ref", "", None, True, 2, 2.5, b"", b"k"]) | TIMES
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS | st.binary() | TIMES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=2),
    max_leaves=6,
)


@settings(max_examples=50)
@given(TEXTS.filter(bool), VALUES)
def test_any_value_comes_back(key, val):
    assert_comes_back(Entry(key, 0, val))


def test_extreme_values_come_back():
    deep = 0
    for _ in range(MAX_VALUE_DEPTH):
        deep = {0: deep}
    lookalikes = [{tag: "AA=="} for tag in TYPE_TAGS]
    for val in None, -0.0, -(2**20_000), 2**14_000 - 1, deep, lookalikes, "\0" * MAX_VALUE_BYTES:
        assert_comes_back(Entry("\0\u2028\n", 0, val, ttl=0.001))


@pytest.mark.slow
def test_the_value_with_the_longest_line_comes_back():
    assert_comes_back(Entry("a", 0, [b""] * MAX_VALUE_BYTES))


def test_the_lines_are_as_released():
    val = [None, 1.0, b"\xff", float("inf"), datetime(2020, 1, 2, tzinfo=UTC), {"$int": 1}]
    assert export(Entry("é", 3, val), Entry("b", 0, "\x85", ttl=1.5)).decode() == (
        '{"key":"é","ver":3,"val":[null,1.0,{"$bytes":"/w=="},{"$float":"Infinity"},'
        '{"$datetime":"2020-01-02T00:00:00+00:00"},{"$map":[["$int",1]]}]}\n'
        '{"key":"b","ver":0,"val":"\\u0085","ttl":1.5}\n'
    )


@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize(
    ("encoding", "newline"), [("utf-8", "\r"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")]
)
def test_files_as_other_programs_save_them(monkeypatch, size, encoding, newline):
    monkeypatch.setattr(_json_stream, "_READ_BYTES", size)
    lines = (
        '\n{"key":"b","val":[false,-1.5e3,"\\ud83d\\ude00"]}\n \n\ufeff{\n"key": "c",\n"val": 2}'
    )
    text = f"{lines}\n[]{CONSUL}\n".replace("\n", newline)
    assert {entry.key: entry.val for entry in read(text.encode(encoding))} == {
        "a/": b"",
        "a/b": with_flags(b"\xff\0", 2**64 - 1),
        "b": [False, -1500.0, "😀"],
        "c": 2,
        "é": b"1",
    }
    with pytest.raises(InputError, match=f"line {text.count(newline) + 1}:"):
        read(f"{text}{{}}".encode(encoding))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b'{"key":"b","val":', "not JSON"),
        (b'{"key":"b","val":"x}', "not JSON"),
        (b"b=1", "expected a JSON object"),
        (b'{"key":"b"}', 'no "val"'),
        (b'{"key":"b","value":"text"}', 'no "val"'),
        (b'{"key":"b","val":1,"tll":5}', "'tll' is not one of"),
        (b'{"key":"b","val":1,"val":2}', "twice"),
        (b'{"key":"b","ver":1,"val":null,"deleted":true}', "a deletion"),
        (b'{"key":"","val":1}', "empty"),
        (b'{"key":5,"val":1}', "a key is a str"),
        (b'{"key":"b","val":1,"ttl":0}', "a ttl"),
        (b'{"key":"b","val":NaN}', r"\$float"),
        (b'{"key":"b","val":1e999}', "cannot hold"),
        (b'{"key":"b","val":[1e-400]}', "cannot hold"),
        (b'{"key":"b","val":1e-99999999999999999999}', "cannot hold"),
        (b'{"key":"b","val":{"a":[0.12345678901234567891]}}', "put it in double quotes"),
        (b'[{"key":"b","value":"/w=="},{"key":"c","value":"8080"}]', "looks like plain text"),
        (b'{"key":"b","val":"\xe9"}', "not UTF-8"),
        (b'{"key":"b","val":"\\ud800"}', "not valid Unicode"),
        (b'{"key":"b","val":{"$bytes":"A A="}}', r"valid \$bytes"),
        (b'[{"key":"b","flags":0,"value":"A A="}]', "not base64"),
        (b'{"key":"b","val":{"$int":"10"}}', r"valid \$int"),
        (b'{"key":"b","val":{"$datetime":"2020-01-02"}}', "time zone"),
        (b'{"key":"b","val":{"$map":[[1,0],[1.0,0]]}}', "twice"),
        (b'{"key":"b","val":{"$map":[[[],0]]}}', "cannot be a list"),
        (b'{"key":"b","val":%b}' % (b"[" * 700 + b"]" * 700), "nested"),
        (b'{"key":"b","val":%b' % (b"[" * 200_000), "nested"),
        (b'{"key":"b","val":"%b"}' % (b"x" * (MAX_VALUE_BYTES + 1)), "over the limit"),
        (b'[{"key":"b","flags":-1,"value":""}]', "flags"),
        (b'[{"key":"b","flags":0,"value":5}]', "base64"),
        *[
            (b'[{"key":"b","value":"%b"}]' % text, "looks like plain text")
            for text in (b"8080", b"true", b"/usr/bin", b"no base64")
        ],
        (b'{"key":"b","val":%b}' % (b"9" * 5000), "too many digits; write"),
        (b'{"key":"b","val":{"$int":"0xg"}}', r"valid \$int"),
        *[
            (b'[{"key":"b","value":""},{"key":"c","value":"","%b":"x"}]' % field, "be merged")
            for field in (b"namespace", b"partition")
        ],
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_error_names_its_line(line, said):
    with pytest.raises(InputError, match=f"FILE, line 3: .*{said}"):
        read(GOOD + b"\n" + line + b"\n" + GOOD)


@pytest.mark.parametrize(
    "line",
    [
        b"password=52817",
        b'{"key":"b","val":52817.00000000000000001}',
        b'{"key":"b","val":{"$bytes":"52817"}}',
        b'{"key":"b","val":{"$datetime":"52817"}}',
        b'{"key":"b","val":{"$int":"52817"}}',
        b'[{"key":"b","value":"52817"}]',
        b'[{"key":"b","flags":0,"value":"52817"}]',
        b'[{"key":"b","flags":0,"value":52817}]',
    ],
)
def test_no_error_quotes_a_value(line):
    with pytest.raises(InputError) as caught:
        read(GOOD + line)
    assert "52817" not in str(caught.value)


@pytest.mark.parametrize(
    ("fields", "val", "warning"),
    [
        ('"flags":0,"value":"YWJj\\r\\nZGVm\\n"', b"abcdef", ""),
        ('"flags":0,"value":"8080","namespace":"default"', b"\xf3O4", ""),
        ('"flags":0,"value":"","namespace":"shop"', b"", "'shop' is not part of the keys"),
        ('"value":"YWJj"', b"abc", ""),
        ('"value":"aMOpbGxv"', "héllo".encode(), ""),
        ('"value":"/w=="', b"\xff", ""),
        ('"val":[1.50,1E2,0.10000000000000001,0e0]', [1.5, 100.0, 0.1, 0.0], ""),
    ],
)
def test_what_is_accepted_has_a_warning_only_for_a_dropped_namespace(fields, val, warning):
    data = f'[{{"key":"a",{fields}}},\n{{"key":"b",{fields}}}]'.encode()
    with open_table() as table:
        warnings = read_input(io.BytesIO(data), "FILE", table, print)
    assert [entry.val for entry in read(data)] == [val, val]
    assert [warning in each for each in warnings] == [True] * bool(warning)


def test_a_file_that_ends_within_an_object_or_an_array_is_refused():
    for data in GOOD.strip(), CONSUL.encode():
        for at in range(1, len(data)):
            with pytest.raises(InputError):
                read(data[:at])
    with pytest.raises(InputError, match="decompress"):
        read(gzip.compress(GOOD))


def test_an_export_that_has_failed_is_refused():
    output = io.BytesIO()

    def fail():
        with exporting(output, print) as exporter:
            exporter.add(Entry("a", 0, 1))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()
    with pytest.raises(InputError, match=r"line 2: .* incomplete"):
        read(output.getvalue())


def test_r12_memory_does_not_grow_with_an_array_or_an_endless_line(monkeypatch):
    monkeypatch.setattr(_json_stream, "MAX_OBJECT_LENGTH", 100_000)
    item = b'{"key":"%d","flags":0,"value":"' + b"A" * 10_000 + b'"},'
    items = b"".join(item % number for number in range(400))
    file = io.BytesIO(b"[" + items + b'{"key":"' + b"x" * len(items))
    with open_table() as table:
        tracemalloc.start()
        try:
            with pytest.raises(InputError, match="more than 100000 characters"):
                read_input(file, "FILE", table, print)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert len(table) == 400
    assert peak < len(items) / 3


def dump(*kvs, **fields):
    """Return a dump as ``etcdctl get -w json`` writes it, which leaves out what is empty."""
    found = [
        {"key": b64encode(key).decode(), "create_revision": 2, "mod_revision": 2, "version": 1}
        | ({"value": b64encode(value).decode()} if value else {})
        | ({"lease": lease} if lease else {})
        for key, value, lease in kvs
    ]
    header = {"cluster_id": 2**64 - 1, "member_id": 1, "revision": 9, "raft_term": 2}
    fields |= {"kvs": found, "count": len(found)} if found else {}
    return json.dumps({"header": header, **fields}).encode() + b"\n"


def test_dumps_of_etcd_give_bytes_and_leave_out_leases():
    data = dump((b"\1", b"\0\xff", 0), (b"held", b"me", 7), ("é".encode(), b"", 0))
    data += dump() + dump((b"empty", b"", 0)) + dump((b"\xff", b"me", 8))
    assert read(data) == [Entry("\1", 0, b"\0\xff"), Entry("empty", 0, b""), Entry("é", 0, b"")]
    with open_table() as table:
        warnings = read_input(io.BytesIO(data), "FILE", table, print)
    assert warnings == ["FILE: keys that have a lease are left out: 2"]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (dump((b"a", b"1", 0), more=True), "without --limit"),
        (dump((b"a", b"", 0), (b"b", b"", 0)), "without --keys-only"),
        (dump((b"a\xff", b"1", 0)), r"the key b'a\\xff' is not UTF-8"),
        (b"NAME=shop\n", '^(?!.*decompress).*such as {"key":"a","val":1}'),
        (b"[database]\nport=1\n", 'such as {"key":"a","val":1}'),
    ],
)
def test_a_partial_dump_and_other_text_are_refused(data, reason):
    with pytest.raises(InputError, match=reason):
        read(data)


def test_a_time_may_have_nine_digits_if_nothing_is_lost():
    (entry,) = read(b'{"key":"a","val":{"$datetime":"2020-01-02T00:00:00.000001000Z"}}')
    assert entry.val == datetime(2020, 1, 2, microsecond=1, tzinfo=UTC)
