"""How VALUE is read, from the command line and from files, and how a value comes out again."""

from __future__ import annotations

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
        "[1.10]": [1.1],
        '{"$bytes": 1, "more": 2}': {"$bytes": 1, "more": 2},
        "7" + "0" * 5000: 7 * 10**5000,
        "plain text": "plain text",
        "[draft] a title": "[draft] a title",
        "# hosts\n[web]\nport = 80": "# hosts\n[web]\nport = 80",
        "5 apples": "5 apples",
        "NaN": "NaN",
        "1e400": float("inf"),
        "123e456": "123e456",
        "1e23456789\n": "1e23456789\n",
        "": "",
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
    ("text", "value", "warning"),
    [
        ("1.10", 1.1, "1.10 is a number, and becomes 1.1; for the text, add --string"),
        ("12e400", float("inf"), "becomes Infinity"),
        ("1234e56", 1234e56, "becomes 1.234e+59"),
        ("[1e999]", [float("inf")], "1e999 is a number, and becomes Infinity"),
        ('[1e999, {"$int": "0x1"}]', [float("inf"), {"$int": "0x1"}], "1e999 is a number"),
        ("[1e999,]", None, "this is text, not valid JSON"),
        ('{"port": 8080,}', None, "this is text, not valid JSON"),
        ('{"ratio": NaN}', None, "NaN is not JSON"),
        ("{'a': 1}", None, "this is text"),
        ('{"a": 1', None, "this is text"),
        ("\ufeff{}", None, "this is text"),
        ("\ufeff5", None, "this is text"),
        ('// web\n/* two\nlines */ {"port": 80}', None, "this is text"),
        ("# ports\n[80, 443]", None, "this is text"),
        ("7e400", float("inf"), "becomes Infinity"),
        ("True", None, "True is text; JSON has true"),
        ('{"a": 1, "a": 2}', {"a": 2}, "a key occurs twice"),
        ('{"$bytes": "AP8="}', {"$bytes": "AP8="}, "$bytes has a meaning in output only"),
    ],
)
def test_a_warning_if_it_is_rarely_meant_so(
    paxoskv_cluster: LocalCluster, text: str, value: object, warning: str
) -> None:
    def put(*args: str) -> Done:
        return command("put", "foo", *args, cluster=paxoskv_cluster.addresses, given=text.encode())

    for ver, where in enumerate(([text], ["--file", "-"])):
        done = put(*where)
        assert done.code == 0
        assert warning in done.error
        assert done.error.count("\n") == 1
        assert latest(paxoskv_cluster) == (ver, text if value is None else value)
    for ver, where in enumerate(([text, "--string"], ["--string", "--file", "-"]), 2):
        assert put(*where).error == ""
        assert latest(paxoskv_cluster) == (ver, text)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("-", "for standard input, write --file - instead"),
        ("--stdin", "--stdin is not an option of this command"),
        ("--fiel=x.json", "is written as the value"),
        ("-h", "see --help"),
        ("\u2014json", "is not an option"),
        ("-----BEGIN CERTIFICATE-----", ""),
        ("- an item", ""),
    ],
)
def test_a_value_may_look_like_an_option(
    paxoskv_cluster: LocalCluster, text: str, warning: str
) -> None:
    cluster = paxoskv_cluster.addresses
    for ver, args in enumerate((["put", "foo"], ["set", "foo", "1"], ["propose", "foo", "2"])):
        done = command(*args, text, cluster=cluster, given=b"never read")
        assert done.code == 0
        assert warning in done.error if warning else not done.error
        assert latest(paxoskv_cluster) == (ver, text)
    assert command("put", "foo", "--", text, cluster=cluster).error == ""
    assert latest(paxoskv_cluster) == (3, text)
    assert text == "-" or command("put", "foo", text, "--string", cluster=cluster).error == ""


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32-be", "cp1252"])
def test_a_warning_for_json_in_another_encoding(
    paxoskv_cluster: LocalCluster, encoding: str
) -> None:
    cluster, data = paxoskv_cluster.addresses, '{"city": "Zürich"}'.encode(encoding)
    done = command("put", "foo", "--file", "-", cluster=cluster, given=data)
    assert (done.code, done.error.count("\n")) == (0, 1)
    assert "save it as UTF-8" in done.error
    assert latest(paxoskv_cluster) == (0, data)


@pytest.mark.parametrize(
    ("data", "options", "warns"),
    [
        ("plain text".encode("utf-16"), [], True),  # with a byte order mark
        (b"\xff\x00\xfe\x00", [], False),  # binary, but valid UTF-16
        (b"\x89PNG\r\n", [], False),
        ("[1]".encode("utf-16-le"), ["--string"], False),
    ],
)
def test_an_encoding_is_named_only_if_it_is_evident(
    paxoskv_cluster: LocalCluster, data: bytes, options: list[str], warns: bool
) -> None:
    cluster = paxoskv_cluster.addresses
    done = command("put", "foo", "--file", "-", *options, cluster=cluster, given=data)
    assert done.code == 0
    assert "is in UTF-16" in done.error if warns else not done.error


def test_a_warning_for_an_empty_file(paxoskv_cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    put = "put", "foo", "--file", str(tmp_path / "empty")
    assert "is empty" in command(*put, cluster=paxoskv_cluster.addresses).error
    assert latest(paxoskv_cluster) == (0, "")
    assert command(*put, "--string", cluster=paxoskv_cluster.addresses).error == ""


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
