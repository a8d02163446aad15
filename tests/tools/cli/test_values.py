"""How VALUE is read, from the command line and from files, and how a value comes out again."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from paxoskv.limits import MAX_VALUE_BYTES
from paxoskv.sync import LocalCluster, open_kv

from .shell import Done, command

NOBODY = "--cluster", "127.0.0.1:1"


@pytest.mark.heavy
def test_json_if_it_is_json(paxoskv_cluster: LocalCluster) -> None:
    values = {
        "-5": -5,
        '{"a": [1, null, "b"]}': {"a": [1, None, "b"]},
        "1.5": 1.5,
        "1.0": 1.0,
        "1e-3": 0.001,
        "[0.30000000000000005, 4.9E-324, 2.500000000000000000000]": [0.1 + 0.2, 5e-324, 2.5],
        "0.00001": 0.00001,
        "[1.10, 1E3, 0.10000000000000001]": [1.1, 1000.0, 0.1],
        '"1.10"': "1.10",
        '{"$bytes": 1, "more": 2}': {"$bytes": 1, "more": 2},
        "7" + "0" * 5000: 7 * 10**5000,
        "plain text": "plain text",
        "[draft] a title": "[draft] a title",
        "# hosts\n[web]\nport = 80": "# hosts\n[web]\nport = 80",
        "-----BEGIN CERTIFICATE-----": "-----BEGIN CERTIFICATE-----",
        "- an item": "- an item",
        "5 apples": "5 apples",
        "NaN": "NaN",
        "1e999abc": "1e999abc",
        "3.14159265358979323846 is pi": "3.14159265358979323846 is pi",
        **{
            text: text
            for text in (
                "[web]\nports = [80]",
                "[[servers]]\nport = 80",
                "[2001:db8::1]:80",
                "[2020-01-02 10:00] started",
                "{{ greeting }}, {{ name }}",
                "{3f2504e0-4f89} and more",
                '#!/bin/sh\n[ "$1" ] && date',
            )
        },
        "值 😀": "值 😀",
        "x" * (2**17 - 10): "x" * (2**17 - 10),
    }
    for text, value in values.items():
        for where in ([text], ["--file", "-"]):
            given = text.encode()
            done = command("put", "foo", *where, cluster=paxoskv_cluster.addresses, given=given)
            assert (done.code, done.error) == (0, "")
            assert latest(paxoskv_cluster)[1] == value


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("text", "said"),
    [
        *[(text, "may be a version") for text in ("1.10", "52817e4", "1234e56\n", "123e456")],
        ("1767225600.123456789", "line 1: a float cannot hold"),
        ('{"a": [1.5,\n{"b": 52817.00000000000000001}]}', "line 2: a float cannot hold"),
        ("[1e999]", "a float cannot hold"),
        ("[1e-999]", "a float cannot hold"),
        ("[1.2345678e-320]", "a float cannot hold"),
        ("[0.300000000000000052]", "a float cannot hold"),
        ('{"$datetime": "2020-01-02T03:04:05.000000001Z"}', "only microseconds"),
        *[
            (text, "looks like JSON, but is invalid")
            for text in (
                '{"port": 52817,}',
                "{'a': 1}",
                "{port: 52817}",
                "[{a:b},{a:c}]",
                "[a b]",
                '{\\"a\\": 1}',
                '{"a": 1',
                '{"a',
                "{",
                "[1, 2",
                "[[1], [2],]",
                '{"a": 1}\n{"a": 2}',
                '// web\n/* two\nlines */ {"port": 80}',
                '{ # web\n"port": 80}',
                "# ports\n[80, 443]",
            )
        ],
        ('{"ratio": NaN}', 'write {"$float": "NaN"}'),
        ("False", "true, false and null"),
        ('{"a": 1, "a": 2}', "occurs twice"),
        ('{"$datetime": "52817"}', '{"$map": [["$datetime", ...]]}'),
        ("", "it is empty"),
        ("\n", "it is empty"),
    ],
)
def test_what_may_be_meant_otherwise_is_refused(
    paxoskv_cluster: LocalCluster, text: str, said: str
) -> None:
    def put(*args: str) -> Done:
        return command("put", "foo", *args, cluster=paxoskv_cluster.addresses, given=text.encode())

    for ver, where in enumerate(([text], ["--file", "-"])):
        done = put(*where)
        assert (done.code, done.output) == (2, b"")
        assert said in done.error
        assert "52817" not in done.error
        assert done.error.endswith("as text, add --string\n")
        assert put(*where, "--string").error == ""
        assert latest(paxoskv_cluster) == (ver, text)


@pytest.mark.heavy
@pytest.mark.parametrize("text", ["-", "--stdin", "--fiel=x.json", "-h", "\u2014json"])
def test_a_value_that_looks_like_an_option_is_refused(
    paxoskv_cluster: LocalCluster, text: str
) -> None:
    cluster = paxoskv_cluster.addresses
    writes = ["create", "foo"], ["put", "foo"], ["set", "foo", "2"], ["propose", "foo", "3"]
    for ver, args in enumerate(writes):
        done = command(*args, text, cluster=cluster, given=b"never read")
        assert done.code == 2
        assert ("write --file -" if text == "-" else "looks like an option") in done.error
        assert command(*args, text, "--string", cluster=cluster).error == ""
        assert latest(paxoskv_cluster) == (ver, text)
    assert command("put", "foo", "--", text, cluster=cluster).error == ""
    assert latest(paxoskv_cluster) == (4, text)


def test_no_refusal_repeats_the_words_of_a_value() -> None:
    for words in ["-Xq7rT2"], ["correct", "Xq7rT2"], ["--", "Xq7rT2", "--string"]:
        done = command("put", *NOBODY, "foo", *words)
        assert done.code == 2
        assert "Xq7rT2" not in done.error


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32-be"])
def test_json_as_windows_saves_it(paxoskv_cluster: LocalCluster, encoding: str) -> None:
    def put(text: str) -> Done:
        given = text.encode(encoding)
        return command("put", "foo", "--file", "-", cluster=paxoskv_cluster.addresses, given=given)

    assert put('{"city": "Zürich"}\r\n').error == ""
    for text in '{"city": "Zürich",}', "[0.12345678901234567891]", "1.10", "False\r\n", "":
        assert put(text).code == 2
    assert latest(paxoskv_cluster) == (0, {"city": "Zürich"})


def test_bytes_are_stored_unless_they_look_like_json(paxoskv_cluster: LocalCluster) -> None:
    def put(data: bytes) -> Done:
        return command("put", "foo", "--file", "-", cluster=paxoskv_cluster.addresses, given=data)

    assert "is not UTF-8; save it so" in put('{"city": "Zürich"}'.encode("cp1252")).error
    files = "text".encode("utf-16"), b"\xff\0\xfe\0", b"\x89PNG\r\n", b'{"\xff\x01', b"[\xff]"
    for ver, data in enumerate(files):
        assert put(data).error == ""
        assert latest(paxoskv_cluster) == (ver, data)
    for data in (49).to_bytes(2), (49).to_bytes(4, "little"), (123).to_bytes(4):
        assert put(data).error == ""
        assert command("get", "foo", "--raw", cluster=paxoskv_cluster.addresses).output == data


def test_what_get_prints_is_stored_as_the_same_value(paxoskv_cluster: LocalCluster) -> None:
    cluster = paxoskv_cluster.addresses
    tagged = [b"\xff", float("inf"), datetime(2020, 1, 2, tzinfo=UTC), {1: 2}, {"$bytes": "AP8="}]
    for ver, value in enumerate((1e16, 1e-7, 100.0, 0.1 + 0.2, 2**20_000, tagged)):
        with open_kv(cluster) as kv:
            kv.put("source", value)
        printed = command("get", "source", "--raw", cluster=cluster).output
        assert command("put", "foo", "--file", "-", cluster=cluster, given=printed).error == ""
        assert latest(paxoskv_cluster) == (ver, value)


def test_the_largest_value_goes_in_and_out(paxoskv_cluster: LocalCluster, tmp_path: Path) -> None:
    cluster = paxoskv_cluster.addresses
    data = b"\xff\x00\r\n" * (MAX_VALUE_BYTES // 4)
    (tmp_path / "data").write_bytes(data)
    assert command("put", "foo", "--file", str(tmp_path / "data"), cluster=cluster).code == 0
    assert command("get", "foo", "--raw", cluster=cluster) == Done(0, data, "")
    done = command("put", "foo", "--file", "-", cluster=cluster, given=data + b"x")
    assert done.code == 6
    assert "over the limit" in done.error


@pytest.mark.parametrize(
    ("value", "raw"),
    [
        ("1.10", b"1.10"),
        ("two\nlines 😀\n", "two\nlines 😀\n".encode()),
        (b"\xff", b"\xff"),
        ({"a": ["é", 1]}, '{"a": ["é", 1]}'.encode()),
        (None, b"null"),
    ],
)
def test_raw_output_is_the_value_alone(
    paxoskv_cluster: LocalCluster, value: Any, raw: bytes
) -> None:
    with open_kv(paxoskv_cluster.addresses) as kv:
        kv.put("foo", value)
    for encoding in ("", "latin-1"):
        done = command("get", "foo", "--raw", cluster=paxoskv_cluster.addresses, terminal=encoding)
        assert done == Done(0, raw, "")


def test_files_that_hold_no_value(tmp_path: Path) -> None:
    bytes_, deep = tmp_path / "bytes", tmp_path / "deep"
    bytes_.write_bytes(b"\xff")
    deep.write_text("[" * 200 + "]" * 200)
    for args, message in (
        (["--file", str(tmp_path / "none")], "No such file"),
        (["--file", str(tmp_path)], "Is a directory"),
        (["--file", str(bytes_), "--string"], "not UTF-8"),
        (["--file", str(deep)], "nested"),
        (["--file", str(deep), "5"], "not both"),
        (["--file"], "requires an argument"),
    ):
        done = command("put", "foo", *NOBODY, *args)
        assert (done.code, done.output) == (2, b"")
        assert message in done.error
    done = command("put", "foo", *NOBODY, "--file", "/dev/zero")
    assert done.code == 6
    assert "no value" in done.error


def latest(cluster: LocalCluster) -> tuple[int, object]:
    """Return the latest version of the key foo, and its value."""
    with open_kv(cluster.addresses) as kv:
        entry = kv.get("foo")
        assert entry is not None
        return entry.ver, entry.val
