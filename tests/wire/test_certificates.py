"""An acceptor takes only certificates that members can use, and drops whom it no longer trusts."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from shutil import copy

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from bench.harness.certificates import DAY, Files, certify, install, make_ca
from paxoskv.wire.stream import Stream
from paxoskv.wire.tls import Certificates
from tests.conftest import needs_openssl

pytestmark = needs_openssl

HOST = "127.0.0.1"


@pytest.fixture
def ca(tmp_path: Path) -> Files:
    return make_ca(tmp_path, "ca")


def below(ca: Files, days: tuple[float, float] = (-1, 999)) -> Files:
    """Return a certificate that an intermediate CA has signed."""
    return certify(make_ca(ca.key.parent, "middle", ca, days), "it")


def without_its_intermediate(ca: Files) -> Files:
    files = below(ca)
    own, end, _ = files.cert.read_text().partition("-----END CERTIFICATE-----\n")
    files.cert.write_text(own + end)
    return files


def of_another_ca(ca: Files, days: tuple[float, float] = (-1, 999)) -> Files:
    return certify(make_ca(ca.key.parent, "other", days=days), "it")


async def connected(client: Certificates, server: Certificates) -> tuple[Stream, Stream]:
    ours, theirs = map(Stream.over, memory_stream_pair())

    async def accept() -> None:
        nonlocal theirs
        theirs = await server.accept(theirs)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        ours = await client.connect(ours, HOST)
    return ours, theirs


async def works(ours: Stream, theirs: Stream) -> bool:
    try:
        await ours.send_all(b"hello")
        return await theirs.receive() == b"hello"
    except trio.BrokenResourceError:
        return False


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda ca: certify(ca, "it", days=(-2, -1)), "has expired; renew it"),
        (lambda ca: certify(ca, "it", days=(1, 2)), "not valid yet; correct the clock"),
        (lambda ca: certify(ca, "it", "extendedKeyUsage=serverAuth"), "serverAuth,clientAuth"),
        (lambda ca: certify(ca, "it", "extendedKeyUsage=clientAuth"), "serverAuth,clientAuth"),
        (lambda ca: certify(ca, "it", address="IP:127.0.0.2"), "not valid for 127.0.0.1"),
        (lambda ca: of_another_ca(ca)._replace(ca=ca.ca), "not signed by a CA in .*ca.pem"),
        (lambda ca: of_another_ca(ca, (-2, -1)), "expired, as 'other' in .*ca.pem has"),
        (lambda ca: below(ca, (-2, -1)), "expired, as 'middle' in .*cert.pem has"),
        (without_its_intermediate, "append any intermediate CAs"),
    ],
)
async def test_what_members_cannot_use_is_refused_and_not_swapped_in(
    ca: Files, make: Callable[[Files], Files], message: str
) -> None:
    good = certify(ca, "good")
    live = install(ca.key.parent / "live", good)
    running = Certificates(*live, HOST)
    before = await connected(running, running)
    install(live.ca.parent, make(ca))
    with pytest.raises(ValueError, match=f"cert.pem .*{message}"):
        Certificates(*live, HOST)
    with pytest.raises(ValueError, match=message):
        running.read()
    assert await works(*before)
    assert await works(*await connected(Certificates(*good), running))


@pytest.mark.parametrize(
    ("make", "host"),
    [
        (lambda ca: certify(ca, "it", "extendedKeyUsage=serverAuth,clientAuth"), HOST),
        (lambda ca: certify(ca, "it", address="DNS:*.kv.example"), "one.kv.example"),
        (lambda ca: certify(ca, "it", address="IP:::1"), "::1"),
        (below, HOST),
    ],
)
async def test_what_members_can_use_is_taken_without_a_warning(
    ca: Files, make: Callable[[Files], Files], host: str, caplog: pytest.LogCaptureFixture
) -> None:
    Certificates(*make(ca), host).warn_of_expiry()
    assert not caplog.records


@pytest.mark.parametrize(
    ("make", "warning"),
    [
        (lambda ca: certify(ca, "it", days=(-334, 31)), ""),
        (lambda ca: certify(ca, "it", days=(-336, 29)), "'it' in"),
        (lambda ca: certify(ca, "it", days=(-0.8, 0.2)), ""),
        (lambda ca: certify(ca, "it", days=(-0.95, 0.05)), "'it' in"),
        (lambda ca: of_another_ca(ca, (-999, 9)), "'other' in"),
        (lambda ca: below(ca, (-999, 9)), "'middle' in"),
    ],
)
async def test_a_certificate_near_its_end_is_warned_of(
    ca: Files, make: Callable[[Files], Files], warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    Certificates(*make(ca), HOST).warn_of_expiry()
    assert len(caplog.records) == bool(warning)
    assert warning in caplog.text


async def test_an_unused_ca_that_has_expired_is_only_warned_of(
    ca: Files, caplog: pytest.LogCaptureFixture
) -> None:
    old = make_ca(ca.key.parent, "old", days=(-2, -1))
    Certificates(*install(ca.key.parent / "live", certify(ca, "it"), old), HOST).warn_of_expiry()
    assert "'old' in" in caplog.text
    assert "has expired" in caplog.text


async def test_a_running_acceptor_warns_as_time_passes(
    ca: Files,
    autojump_clock: MockClock,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    certificates, began = Certificates(*certify(ca, "it", days=(-1, 1)), HOST), time.time()
    monkeypatch.setattr(time, "time", lambda: began + trio.current_time())
    with trio.move_on_after(DAY + 5400):
        await certificates.watch_expiry()
    expired = ["has expired" in each.message for each in caplog.records]
    assert expired == [False] * 5 + [True] * 2, "each hour of its last 4.8, and after them"


async def test_only_the_removal_of_a_ca_breaks_connections(ca: Files, tmp_path: Path) -> None:
    old, new = certify(ca, "old"), of_another_ca(ca)
    live = install(tmp_path / "live", old)
    here, peer = Certificates(*live, HOST), Certificates(*old)
    outgoing, incoming = await connected(here, peer), await connected(peer, here)
    for files in ([certify(ca, "renewed")], [old, new], [new, old]):
        install(live.ca.parent, *files)
        assert not here.read()
        assert await works(*outgoing)
        assert await works(*incoming)

    async def breaks(stream: Stream) -> None:
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive()

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(breaks, outgoing[0])
            nursery.start_soon(breaks, incoming[1])
            await wait_all_tasks_blocked()
            copy(new.ca, live.ca)
            assert here.read()
        assert await outgoing[1].receive() == await incoming[0].receive() == b""
    assert await works(*await connected(Certificates(*new), here))


@pytest.mark.parametrize("direction", ["incoming", "outgoing"])
async def test_a_handshake_under_way_does_not_outlive_its_ca(
    ca: Files, tmp_path: Path, direction: str
) -> None:
    old, new = certify(ca, "old"), of_another_ca(ca)
    live = install(tmp_path / "live", old)
    here, peer = Certificates(*live, HOST), Certificates(*old)
    ours, theirs = map(Stream.over, memory_stream_pair())

    async def begin() -> None:
        nonlocal ours
        ours = await (here.accept(ours) if direction == "incoming" else here.connect(ours, HOST))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(begin)
        await wait_all_tasks_blocked()
        install(live.ca.parent, new)
        here.read()
        theirs = await (
            peer.connect(theirs, HOST) if direction == "incoming" else peer.accept(theirs)
        )
    assert not await works(theirs, ours)
    assert not await works(ours, theirs)
