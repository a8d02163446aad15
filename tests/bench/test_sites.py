"""A duel with a geography agrees with arithmetic, and its table is read as it was meant."""

from __future__ import annotations

import csv
import re
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from bench.duel.network import Network
from bench.duel.proposer import Tally
from bench.duel.results import Plan, Site, medians, summarize
from bench.duel.sites import Geography
from bench.duel.sites_file import MAX_BYTES, REGIONS, read
from tests.tiers import sizes

from .duels import SVG, cells, duel, rows, texts

THREE = ",a,b,c\na,,10,70\nb,14,,80\nc,70,80,\n"


@pytest.fixture(autouse=True)
def _three_sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("three.csv").write_text(THREE)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("members", "limits"),
    [("Frankfurt,London,Madrid", [13, 13, 27]), ("Washington,London,Tokyo", [75, 75, 165])],
)
def test_without_conflicts_backoff_takes_two_limits_and_queued_one(
    members: str, limits: list[int]
) -> None:
    options = f"--members {members} --proposers 3 --conflicts 0 --strategy backoff,queued"
    backoff, queued = rows(f"{options} --round-trips 8 --sites", REGIONS)
    assert [each["site"] for each in queued["sites"]] == members.split(",")
    for two, one, limit in zip(backoff["sites"], queued["sites"], limits, strict=True):
        assert two["limit_ms"] == one["limit_ms"] == limit
        assert two["median_ms"] == pytest.approx(2 * limit)
        assert limit <= one["median_ms"] <= limit + 6


@pytest.mark.heavy
def test_each_site_has_a_row_with_the_limit_of_the_members_that_are_up() -> None:
    options = "--sites three.csv --members a,c,b --clients b,a --down 0,1 --conflicts 0"
    lines = cells(f"{options} --proposers 3 --strategy backoff --round-trips 12")
    assert [(each["site"], each["limit ms"], each["median ms"]) for each in lines] == [
        ("b", "12.0", "24.0"),
        ("a", "12.0", "24.0"),
        ("b", "80.0", "160.0"),
        ("a", "70.0", "140.0"),
    ]
    assert [each["wins"] for each in lines[:2]] == ["80", "40"]


def test_a_site_may_have_several_members() -> None:
    options = "--sites three.csv --members a,a,b --proposers 2 --conflicts 0 --strategy backoff"
    (row,) = rows(f"{options} --round-trips 1 --pause 20")
    assert [(each["site"], each["limit_ms"]) for each in row["sites"]] == [("a", 0), ("b", 12)]
    assert [*row["sites"][0]] == ["site", "wins", "median_ms", "p99_ms", "limit_ms"]
    assert "sites" not in rows("--proposers 1 --strategy set")[0]


def test_a_member_dials_from_its_own_site(monkeypatch: pytest.MonkeyPatch) -> None:
    delays, acceptors = {}, Network.acceptors

    class Dialling:
        def __init__(self, *_: object, **__: object) -> None:
            pass

        async def run(self) -> None:
            delays[len(delays)] = [2e3 * new_links[0](each).delay() for each in range(3)]

    new_links = []
    monkeypatch.setattr(Network, "acceptors", lambda *a: new_links.append(a[2]) or acceptors(*a))
    monkeypatch.setattr("bench.duel.network.Background", Dialling)
    rows("--sites three.csv --proposers 1 --strategy backoff --round-trips 1")
    assert sorted(delays.values()) == [[0, 12, 70], [12, 0, 80], [70, 80, 0]]


def test_repetitions_give_each_site_its_medians() -> None:
    geography = Geography(read(Path("three.csv")), ("a", "b", "c"), ("a", "c"))
    plan = Plan([2], ["set"], 3, 1.0, 1, 0.0, geography=geography)

    def run(seconds: float) -> list[Tally]:
        return [Tally(0, 1, 1, [seconds], [(1, 0)]), Tally(0, 1, 0, [], [])]

    jobs = plan.jobs("set", 2, 0, [], [])
    result = medians([summarize(plan, jobs, run(each), 0.0) for each in (9, 1, 2)])
    assert result.sites == (Site("a", 1, 2000, 2000, 12), Site("c", 0, None, None, 70))


def test_names_stay_text() -> None:
    names = ["=1+1", "<b>|&, DC"]
    with Path("odd.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["", *names], [names[0], "", 4], [names[1], 4, ""]])
    options = "--simulate --sites odd.csv --proposers 2 --strategy set --round-trips 2"
    done = duel(f"{options} --csv out.csv --plot out.svg --clients", '=1+1, "<b>|&, DC"')
    assert r"| \<b>\|\&, DC |" in done.stdout
    written = [*csv.DictReader(Path("out.csv").read_text().splitlines())]
    assert [(row["site"], row["site_limit_ms"]) for row in written] == [
        ("'=1+1", "4.0"),
        (names[1], "4.0"),
    ]
    svg = Path("out.svg").read_text()
    assert {*names, "limit"} <= {*texts(svg)}
    dashes = [each.get("stroke-dasharray") for each in ET.fromstring(svg).iter(f"{SVG}polyline")]
    assert dashes.count("5 3") == 2


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (",a,é f\na,0,12.5\né f,13,0", "utf-8"),
        ("ms;a;é f\r\na;;12,5\r\né f;13;\r\n", "utf-8-sig"),
        ("sep=;\n;a;é f\na;-;12,5 ms\né f;13;-\n", "utf-8"),
        ("\ta\té f\r\na\t\t12,500\r\né f\t13,0\r\n", "utf-8-sig"),
        ('A title,,,\n,,,\n,a,é f,\n\né f,13,,\n a ,,"12,5",\n,,,\nA note\n', "utf-8"),
        (",,a,é f\r,a,,1.25E+01\r,e\u0301  f,13\r", "utf-8"),
    ],
)
def test_a_table_is_read_as_a_spreadsheet_saves_it(text: str, encoding: str) -> None:
    Path("t.csv").write_bytes(text.encode(encoding))
    assert read(Path("t.csv")) == {"a": {"a": 0, "é f": 12.5}, "é f": {"a": 13, "é f": 0}}


@pytest.mark.parametrize(
    ("name", "encoding", "cause"),
    [
        ("Zürich", "cp1252", "is not in UTF-8"),
        ("Москва", "cp1251", "is not in UTF-8"),
        ("東京", "shift_jis", "is not in UTF-8"),
        ("Paris", "utf-16", "is not in UTF-8"),
        ("Zürich", "utf-16-le", "is not in UTF-8"),
        ("Paris", "utf-16-le", "has null bytes"),
        ("Москва", "utf-16-be", "has null bytes"),
        ("Paris", "utf-32-le", "has null bytes"),
    ],
)
def test_another_encoding_is_refused_with_the_way_out(name: str, encoding: str, cause: str) -> None:
    Path("t.csv").write_bytes(f",a,{name}\na,,9\n{name},9,\n".encode(encoding))
    done = duel("--simulate --sites t.csv --proposers 1 --strategy set --round-trips 1")
    assert (done.exit_code, done.stdout) == (2, "")
    assert f"--sites t.csv: the file {cause}" in done.stderr
    assert 'Excel calls "CSV UTF-8"' in done.stderr


@pytest.mark.parametrize(
    "text",
    [
        ",a,b,c\na,,2.5,6\nb,,,5",
        ",a,b,c\na\nb,2.5\nc,6,5",
        ",a,b,c\na,0,2.5,6\nb,0,0,5\nc,0,0,0",
        ",a,b,c\na,0,0,0\nb,2.5,0,0\nc,6,5,0",
        ",a,b,c\na,0,2.500,6.000\nb,2.500,0,5.000\nc,6.000,5.000,0",
        "Source,a,b,c,d,e\na,,2.5,6,N/A,0\nb,2.5,,5,,0\nc,6,-,,9,0\nf,7,8,9,,0",
    ],
)
def test_a_table_is_read_as_it_was_published(text: str) -> None:
    Path("t.csv").write_text(text)
    geography = Geography(read(Path("t.csv")), ("a", "b", "c"), ("a",))
    assert [*geography.table][:3] == ["a", "b", "c"]
    assert [geography.round_trip_ms(*pair) for pair in ("ab", "ca", "bc", "cc")] == [2.5, 6, 5, 0]
    (row,) = rows("--sites t.csv --members a,b,c --proposers 1 --strategy set --round-trips 1")
    assert row["sites"][0]["limit_ms"] == 2.5


@pytest.mark.parametrize(
    ("text", "members", "problems"),
    [
        (",a,b\nb,9,\na,,9", "b,a", []),
        (",a,b\na,,9\nb,9,\nTotal,9,9", "a,b,Total", ["'Total' has a row but no column"]),
        (
            ",a,B\na,,9\nb,9,1",
            "a,B,b",
            ["'B' has a column but no row", "'b' has a row but no column"],
        ),
    ],
)
def test_a_site_with_only_a_row_or_a_column_is_warned_of_unless_the_members_are_named(
    text: str, members: str, problems: list[str]
) -> None:
    Path("odd.csv").write_text(text)
    options = "--simulate --sites odd.csv --proposers 1 --strategy backoff --round-trips 4"
    default, named = duel(options), duel(f"{options} --members {members}")
    assert default.exit_code == named.exit_code == 0
    assert default.stdout == named.stdout
    assert re.findall(r"Warning: --sites odd.csv: (.*?),", default.stderr) == problems
    assert "Warning" not in named.stderr


def test_zeros_in_both_directions_are_a_round_trip() -> None:
    Path("t.csv").write_text(",a,b\na,,0\nb,0,")
    assert read(Path("t.csv"))["a"] == {"a": 0, "b": 0}


@pytest.mark.heavy
@pytest.mark.parametrize("repetitions", sizes(1, 2))
def test_a_site_that_never_wins_is_starved_and_the_rates_are_shown(repetitions: int) -> None:
    Path("t.csv").write_text(",a,b,far\na,,20,200\nb,,,200")
    options = "--sites t.csv --clients a,far --proposers 2 --strategy backoff --round-trips 18"
    options += f" --repetitions {repetitions}"
    near, far = cells(options)
    assert (far["median ms"], far["p99 ms"], far["wins"]) == ("starved", "starved", "0")
    assert near["median ms"] == "40.0"
    (row,) = rows(f"{options} --plot out.svg")
    assert row["sites"][1]["median_ms"] > 3_000
    for line in near, far:
        assert float(line["rounds/s"]) == pytest.approx(row["rounds_per_second"], abs=0.5)
        assert float(line["decisions/s"]) == pytest.approx(row["decisions_per_second"], abs=0.1)
        assert line["timeouts"] == str(row["timeouts"])
    drawn = [*texts(Path("out.svg").read_text())]
    assert drawn.count("starved") == 2
    assert "10,000" not in drawn


def test_sites_are_not_joined_and_each_conflict_rate_has_its_marker() -> None:
    options = "--sites three.csv --proposers 3 --conflicts 0,25,100 --strategy fast,queued"
    assert duel(f"--simulate {options} --round-trips 2 --plot out.svg").exit_code == 0
    svg = ET.fromstring(Path("out.svg").read_text())
    assert "2.5" not in {each.get("stroke-width") for each in svg.iter(f"{SVG}polyline")}
    markers = [each.attrib["points"] for each in svg.iter(f"{SVG}polygon")]
    assert len({len(points.split()) for points in markers}) == 3
    corners = [len(points.split()) for points in markers[-6:]]  # of the legend
    labels = [each for each in texts(Path("out.svg").read_text()) if "% conflicts" in each]
    assert len({(label.split()[1], n) for label, n in zip(labels, corners, strict=True)}) == 3


def test_a_site_without_operations_is_not_starved() -> None:
    lines = cells("--sites three.csv --proposers 3 --strategy set --round-trips 2 --rate 0.1")
    assert {(each["wins"], each["median ms"]) for each in lines} == {("0", "-")}


@pytest.mark.parametrize("length", [10, 16, 20, 200])
def test_long_names_stay_legible(length: int) -> None:
    a, b, c = (letter * length for letter in "abc")
    Path("t.csv").write_text(f",{a},{b},{c}\n{a},,20,60\n{b},,,50")
    options = "--sites t.csv --proposers 3 --conflicts 0 --strategy set --round-trips 1"
    duel(f"--simulate {options} --plot out.svg")
    svg = Path("out.svg").read_text()
    assert min(float(each.get("font-size", 13)) for each in ET.fromstring(svg).iter()) >= 9
    assert all(any(name in text for text in texts(svg)) for name in (a, b, c))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (",a,b\na,0,?\nb,1,", "cell C2 (row 2, column 3) needs a round trip"),
        (",a,b,c\na,,1,2\nb,1,,\nc,2,,", "no round trip between 'b' and 'c'"),
        (",a,b,c\na,0,1,2\nb,0,0,\nc,0,0,0", "no round trip between 'b' and 'c'"),
        (";a;b;c\na;;900;1.200\nb;;;80", "cell D2 (row 2, column 4) has '1.200', which may mean"),
        (",a,b\n\na,,1\nb,-1,", "cell B4"),
        (",a,b\na,,nan\nb,1,", "cell C2"),
        (",a,b\na,0,12,5\nb,12,5,0", "cell D2"),
        (";a;b\na;;1,200\nb;1,200;", "cell C2 (row 2, column 3) has '1,200', which may mean"),
        (",a,a\na,,1\nb,1,", "cell C1 (row 1, column 3) names the site 'a' again"),
        (",a,b\na,,1\nB,1,", "no round trip between 'b' and 'B'"),
        (",a,b\na,,1\n,1,", "cell A3 (row 3, column 1) needs the name"),
        (",a\x1b\na\x1b,1", "cell B1"),
        (",a,b\na,,401\nb,401,", "between 'a' and 'b' is 401 ms"),
        ("", "save the table as CSV"),
        pytest.param("a" * MAX_BYTES, "is not CSV", id="long"),
        pytest.param("\n" * (MAX_BYTES + 1), "has more than", id="large"),
    ],
)
def test_an_ambiguous_table_is_refused(text: str, message: str) -> None:
    Path("t.csv").write_text(text)
    done = duel("--simulate --sites t.csv")
    assert (done.exit_code, done.stdout) == (2, "")
    assert message in done.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--members a", "need --sites"),
        ("--clients a", "need --sites"),
        ("--sites three.csv --delay 0", "exclude --delay"),
        ("--sites three.csv --far 1", "exclude --far"),
        ("--sites three.csv --members a,b,c --acceptors 3", "exclude --acceptors"),
        ("--sites three.csv --members a,d", "--members: 'd' is not one of 'a', 'b', 'c'"),
        ("--sites three.csv --clients=", "--clients: '' is not one of"),
        ("--sites three.csv --members a" + ",a" * 15, "at most 15 --members"),
        ("--sites three.csv --down 2", "no majority of 3 --members"),
        ("--sites three.csv --csv three.csv", "would overwrite"),
        ("--sites none.csv", "does not exist"),
    ],
)
def test_options_that_do_not_fit_are_refused(options: str, message: str) -> None:
    done = duel(f"--simulate {options}")
    assert (done.exit_code, done.stdout) == (2, "")
    assert message in done.stderr
