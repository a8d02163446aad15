"""What a learner sees and can do. The screenshots in ``build/screenshots/`` are for a human."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

from paxoskv.tools.playground.lessons import EXPLOITS, LESSONS

SCREENSHOTS = Path(__file__).parents[2] / "build" / "screenshots"

QUIET = (
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update"),
)

LOOKS = {"light": ("light", 1280, 720), "dark": ("dark", 1280, 720), "narrow": ("light", 360, 740)}

expect.set_options(timeout=30_000)


@contextmanager
def serving() -> Iterator[str]:
    """Run the installed command (``-P``), so that a file that the wheel lacks is noticed."""
    command = [sys.executable, "-P", "-m", "paxoskv", "playground", "--port", "0", "--no-browser"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with serving() as address:
        yield address


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    assert chromium, "install Chromium (Debian: apt-get install chromium)"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=QUIET)


@pytest.fixture
def page(browser: Browser, url: str) -> Iterator[Page]:
    """The page in free play. A script error, or a breach of its policy, fails the test."""
    page = browser.new_page(reduced_motion="reduce")
    problems: list[object] = []
    page.on("pageerror", lambda error: problems.append(error))

    def note(line: ConsoleMessage) -> None:
        where = line.location["url"]
        # The icon loads late, perhaps after a test has stopped a server of its own.
        is_late_icon = where.endswith("/icon.svg") and not where.startswith(url)
        if "/replay" not in where and not is_late_icon:
            problems.append(line.text)

    page.on("console", note)
    visit(page, f"{url}#free")
    yield page
    page.close()
    assert not problems


def visit(page: Page, url: str) -> None:
    page.goto("about:blank")
    page.goto(url)
    settle(page)


def settle(page: Page) -> None:
    expect(page.locator("body")).to_have_attribute("aria-busy", "false")


def press(page: Page, name: str, within: str = "body") -> None:
    page.locator(within).get_by_role("button", name=name).first.click()
    settle(page)


def expect_moves(page: Page, count: int) -> None:
    expect(page.locator("#log li")).to_have_count(count)


def play_to_the_end(page: Page) -> None:
    """Let the page's clock run fast until automatic play stops."""
    while page.locator("#play").inner_text() == "Pause":
        page.clock.fast_forward(5000)
        settle(page)


def check_looks(page: Page, name: str) -> None:
    """Check that the page fits a projector, and the width of a phone, and take screenshots."""
    for look, (scheme, width, height) in reversed(LOOKS.items()):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": height})
        page.screenshot(path=SCREENSHOTS / f"{name}-{look}.png", full_page=True)
        size = page.locator("html").evaluate("html => [html.scrollWidth, html.scrollHeight]")
        assert size[0] == width
        if look != "narrow":
            assert size[1] == height
            assert page.locator("header").bounding_box()["height"] < 60  # one row
            expect(page.locator("#log li").last).to_be_in_viewport()


@pytest.mark.parametrize("name", LESSONS)
def test_a_lesson_takes_a_few_clicks(page: Page, name: str) -> None:
    lesson = LESSONS[name]
    page.get_by_role("link", name=lesson.title).click()
    expect(page.locator("#title")).to_have_text(lesson.title)
    for start, end in pairwise(lesson.texts):
        page.locator("#next").click()
        expect_moves(page, end)
        for index in start, end - 1:
            expect(page.locator("#log li").nth(index)).to_be_in_viewport(ratio=0.9)
    expect(page.locator("#verdict")).to_contain_text("” is chosen")
    expect(page.locator("#diagram .chosen")).to_have_count(1)
    check_looks(page, name)
    page.locator("#onward").click()
    expect_moves(page, 0)
    expect(page.locator("#title")).not_to_have_text(lesson.title)


def test_the_first_lesson_begins_with_one_proposer_and_one_acceptor(page: Page) -> None:
    press(page, "Learn Paxos first")
    for names in "XA", "XA", "XA", "XABC", "XABCY":
        expect(page.locator(".name:visible")).to_have_text([*names])
        press(page, "Next")


def test_a_plain_url_opens_the_first_lesson_and_free_play_has_its_own(page: Page, url: str) -> None:
    visit(page, url)
    expect(page.get_by_role("heading", name="Why Paxos?")).to_be_visible()
    page.get_by_role("link", name="Free play").click()
    expect(page.get_by_role("heading", name="Free play")).to_be_visible()
    visit(page, page.url)
    expect(page.get_by_role("heading", name="Free play")).to_be_visible()


def test_each_promise_shows_the_vote_that_it_reports(page: Page, url: str) -> None:
    moves = ".".join(LESSONS["two-writers"].moves[:28])
    visit(page, f"{url}#lesson=two-writers&moves={moves}")
    reports = [*["no vote"] * 4, "voted “tea” at 1X", "voted “coffee” at 1Y"]
    expect(page.locator("#diagram .promise .report")).to_have_text(reports)
    page.screenshot(path=SCREENSHOTS / "playground.png")  # for docs/pictures/


@pytest.mark.parametrize("focus", ["#history", "#rules"])
def test_keys_step_wherever_the_focus_is(page: Page, url: str, focus: str) -> None:
    visit(page, f"{url}#lesson=write")
    page.locator(focus).focus()
    for key, count in ("PageDown", 4), ("ArrowRight", 7), ("PageUp", 4), ("ArrowDown", 4):
        page.keyboard.press(key)
        settle(page)
        expect_moves(page, count)


def test_no_press_is_lost_while_the_server_is_slow(page: Page, url: str) -> None:
    """All clicks of one script happen before any response can arrive."""
    click = "all => all.forEach(each => document.querySelector(each).click())"
    visit(page, f"{url}#lesson=write&moves=write-X")
    page.evaluate(click, ["#next", "#next", "#next", "#back", "#next"])
    settle(page)
    expect_moves(page, 9)

    visit(page, f"{url}#moves=write-X.timeout-X")
    page.evaluate(click, ["[data-move=XA]", "[data-move=XA]", "[data-move=XA2]"])
    settle(page)
    assert page.url.endswith("timeout-X.XA.XA")


def test_the_ringed_buttons_lead_through_a_lesson(page: Page, url: str) -> None:
    visit(page, f"{url}#lesson=reader")
    for count in range(len(LESSONS["reader"].moves)):
        page.locator(".hint").click()
        expect_moves(page, count + 1)
    expect(page.locator("#Y")).to_contain_text("learned “tea”")


@pytest.mark.parametrize("broken", EXPLOITS)
def test_show_me_gets_two_values_chosen(page: Page, broken: str) -> None:
    page.clock.install()
    page.get_by_label("Break a rule").select_option(broken)
    press(page, "Show me")
    if broken == "overlap":  # the shortest schedule plays by itself, and keys hurry the others
        play_to_the_end(page)
    else:
        for _ in EXPLOITS[broken].texts:
            page.keyboard.press("PageDown")
    expect(page.locator("#verdict")).to_contain_text("Two values are chosen")
    expect(page.locator("#diagram .chosen")).to_have_count(2)
    check_looks(page, f"broken-{broken}")
    press(page, "Repeat with the rule intact")
    expect(page.locator("#title")).to_have_text("All rules intact")
    assert page.locator("#diagram .chosen").count() <= 1
    for place in "#log", "#diagram":
        expect(page.locator(f"{place} .differs")).to_be_in_viewport(ratio=0.9)
    page.screenshot(path=SCREENSHOTS / f"intact-{broken}.png")


def test_every_kind_of_move_and_undo_and_a_shared_link(page: Page) -> None:
    press(page, "Write", "#X")
    press(page, "duplicate Prepare 1X from X to A")
    press(page, "drop Prepare 1X from X to C")
    press(page, "deliver Prepare 1X from X to B")
    expect(page.locator("#B .promised")).to_have_text("1X")
    for name, node in ("Crash", "#B"), ("Restart", "#B"), ("Time out", "#X"), ("Read", "#Y"):
        press(page, name, node)
    press(page, "Undo")
    assert page.url.endswith("#moves=write-X.duplicate-XA.drop-XC.XB.crash-B.restart-B.timeout-X")
    link, before = page.url, page.locator("main").inner_text()
    visit(page, link)
    assert page.locator("main").inner_text() == before
    press(page, "Start over")
    expect_moves(page, 0)
    page.go_back()
    expect_moves(page, 7)


def test_automatic_play_gets_a_value_chosen(page: Page) -> None:
    page.clock.install()
    press(page, "Play")
    play_to_the_end(page)
    expect(page.locator("#verdict")).to_contain_text("X and Y know it")


def test_the_keyboard_is_enough(page: Page, url: str) -> None:
    def key(name: str) -> None:
        page.keyboard.press(name)
        settle(page)

    for target in "write-X", "XA":
        for _ in range(40):
            if page.locator(f"[data-move={target}]:focus").count():
                break
            key("Tab")
        key("Enter")
    for _ in range(11):  # the focus stays among the messages
        key("Enter")
    expect(page.locator("#verdict")).to_contain_text("X knows it")

    visit(page, f"{url}#lesson=write")
    for name, count in ("ArrowRight", 4), ("ArrowRight", 7), ("ArrowLeft", 4):
        key(name)
        expect_moves(page, count)


def test_a_typed_value_stays_text(page: Page, url: str) -> None:
    value = "<img src=x onerror=alert(1)>&Y=%+#{Y}茶"
    visit(page, f"{url}#lesson=write")
    page.get_by_label("The value of X").fill(value)
    settle(page)
    for _ in range(4):
        press(page, "Next")
    visit(page, page.url)
    for place in "#verdict", "#log", "#A", "#X":
        expect(page.locator(place)).to_contain_text(value)
    expect(page.locator("img")).to_have_count(0)
    check_looks(page, "long-value")


@pytest.mark.parametrize(
    ("fragment", "message"),
    [
        ("moves=write-X.<b>", "Move 2, “<b>”, is not possible"),
        ("lesson=raft", "There is no lesson “raft”"),
        ("moves=" + "XA." * 300_000, "This address is too long"),
    ],
    ids=["move", "lesson", "overlong"],
)
def test_a_bad_address_is_explained(page: Page, url: str, fragment: str, message: str) -> None:
    visit(page, f"{url}#{fragment}")
    expect(page.get_by_role("alert")).to_contain_text(message)
    press(page, "Write", "#X")
    expect_moves(page, 1)
    expect(page.get_by_role("alert")).to_be_hidden()


def test_no_move_is_lost_when_the_server_stops(page: Page) -> None:
    with serving() as own:
        visit(page, f"{own}#moves=write-X")
    press(page, "deliver")
    expect(page.get_by_role("alert")).to_contain_text("The server does not answer")
    assert page.url.endswith("#moves=write-X")
