"""Members and gateways load only usable certificates, and drop whom they no longer trust."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from shutil import copy

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from bench.harness.certificates import DAY, Files, certify, install, make_ca
from paxoskv import ProtocolError
from paxoskv.net import certificates as loading
from paxoskv.net._x509 import read_validity
from paxoskv.net.stream import Stream
from paxoskv.net.tls import Certificates, connecting, reloading_context, serve_tls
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


async def connected(
    client: Certificates, server: Certificates, host: str = HOST
) -> tuple[Stream, Stream]:
    ours, theirs = map(Stream.over, memory_stream_pair())

    async def accept() -> None:
        nonlocal theirs
        theirs = await server.accept(theirs)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        ours = await connecting(client.as_context())(ours, host)
    return ours, theirs


async def works(ours: Stream, theirs: Stream) -> bool:
    try:
        await ours.send_all(b"hello")
        return await theirs.receive() == b"hello"
    except trio.BrokenResourceError:
        return False


@pytest.mark.heavy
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


@pytest.mark.parametrize(
    ("named", "host", "attempts"),
    [
        ("a.kv.example", "a.kv.example.", [True, True]),
        ("*.kv.example", "b.kv.example.", [True, True]),
        ("c.kv.example.", "c.kv.example.", [OSError, True, True]),
        ("kv.example", "d.kv.example.", [OSError, ProtocolError, OSError, ProtocolError]),
    ],
)
async def test_a_host_name_may_end_in_a_dot(
    ca: Files, named: str, host: str, attempts: list[object]
) -> None:
    files = certify(ca, "it", address=f"DNS:{named}")
    if True in attempts:
        Certificates(*files, host)
    else:
        with pytest.raises(ValueError, match=f"not valid for {host}"):
            Certificates(*files, host)
    peer = Certificates(*files)
    for expected in attempts:
        if expected is True:
            assert await works(*await connected(peer, peer, host))
        else:
            with pytest.raises(ExceptionGroup) as raised:
                await connected(peer, peer, host)
            assert raised.group_contains(expected, match="Hostname mismatch")


@pytest.mark.parametrize("years", [(1970, 2049), (2020, 2050), (2049, 9999)])
def test_the_dates_of_a_certificate_are_read_in_both_formats(years: tuple[int, int]) -> None:
    start, end = (datetime(year, 12, 31, 23, 59, 58, tzinfo=UTC) for year in years)
    key = Ed25519PrivateKey.generate()
    issuer, subject = map(x509.Name.from_rfc4514_string, ["CN=ca", f"O={'o' * 200},CN=ü,C=DE"])
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, start, end)
    der = builder.sign(key, None).public_bytes(Encoding.DER)
    assert read_validity(der) == ("ü", start.timestamp(), end.timestamp())


@pytest.mark.heavy
@pytest.mark.parametrize("host", [HOST, None], ids=["member", "gateway"])
async def test_a_half_written_set_changes_nothing(ca: Files, host: str | None) -> None:
    old, new = certify(ca, "old"), of_another_ca(ca)
    live = install(ca.key.parent / "live", old)
    running = Certificates(*live, host)
    connection, expiry = await connected(running, running), running.expiry()
    for replaced in ([0], [1], [2], [0, 1], [0, 2], [1, 2]):
        install(live.ca.parent, old)
        for index in replaced:
            copy(new[index], live[index])
        with pytest.raises(ValueError, match=r"cert\.pem"):
            running.read()
    for length in (1, 20, 200):
        install(live.ca.parent, old)
        live.ca.write_text(old.ca.read_text() + new.ca.read_text()[:length])
        with pytest.raises(ValueError, match=r"ca\.pem"):
            running.read()
    install(live.ca.parent, certify(ca, "expired", days=(-2, -1)))
    with pytest.raises(ValueError, match="has expired"):
        running.read()
    assert running.expiry() == expiry
    assert await works(*connection)


async def test_a_gateway_needs_no_certificate_that_a_member_could_use(ca: Files) -> None:
    for files in (
        certify(ca, "client", "extendedKeyUsage=clientAuth", address="DNS:app"),
        of_another_ca(ca)._replace(ca=ca.ca),
    ):
        gateway = Certificates(*files)
        gateway.read()
        assert not gateway.expired()


async def test_https_starts_with_an_expired_certificate_and_recovers(
    ca: Files, caplog: pytest.LogCaptureFixture
) -> None:
    live = install(ca.key.parent / "live", certify(ca, "expired", days=(-2, -1)))
    https, client = Certificates(None, live.cert, live.key), Certificates(*certify(ca, "client"))
    context = https.as_context()
    https.warn_of_expiry()
    assert https.expired()
    assert f"'expired' in {live.cert} has expired" in caplog.text
    install(live.ca.parent, certify(ca, "renewed"))
    https.read()
    assert not https.expired()
    ours, theirs = map(Stream.over, memory_stream_pair())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_tls, context, theirs, b"")
        await client.connect(ours, HOST)


async def test_files_are_read_once_they_have_settled(
    ca: Files, tmp_path: Path, mock_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """They are replaced as in a Kubernetes secret: by one link to their directory."""
    caplog.set_level(logging.INFO)
    versions = [install(tmp_path / f"v{n}", certify(ca, f"v{n}", days=(-1, n))) for n in (5, 6, 7)]
    broken = install(tmp_path / "broken", versions[1]._replace(key=versions[2].key))

    def swap(files: Files) -> None:
        (tmp_path / "next").symlink_to(files.ca.parent)
        (tmp_path / "next").replace(tmp_path / "data")

    async def pass_seconds(seconds: int) -> None:
        for _ in range(seconds):
            mock_clock.jump(1)
            await wait_all_tasks_blocked()
            while trio.to_thread.current_default_thread_limiter().borrowed_tokens:
                await wait_all_tasks_blocked(0.001)
            await wait_all_tasks_blocked()

    swap(versions[0])
    running = Certificates(*(tmp_path / "data" / each.name for each in versions[0]), HOST)
    first = running.expiry()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(running.watch)
        await wait_all_tasks_blocked()
        for files in versions[1:] * 3:
            swap(files)
            await pass_seconds(2)
        swap(broken)
        await pass_seconds(10)
        assert running.expiry() == first
        swap(versions[2])
        await pass_seconds(3)
        assert running.expiry() == Certificates(*versions[2]).expiry() != first
        await pass_seconds(10)
        nursery.cancel_scope.cancel()
    assert [each.message.partition(":")[0] for each in caplog.records] == [
        "the certificates are those from before",
        "read the certificates again",
    ]


@pytest.mark.parametrize("keeps_the_old", [True, False])
def test_a_ca_file_that_is_replaced_while_it_is_loaded(ca, tmp_path, monkeypatch, keeps_the_old):
    def replace_and_parse(file):
        live.ca.write_text(ca.ca.read_text() * keeps_the_old + other.ca.read_text())
        return parse(file)

    live, other = install(tmp_path / "live", certify(ca, "it")), make_ca(tmp_path, "other")
    parse = loading._pem
    monkeypatch.setattr(loading, "_pem", replace_and_parse)
    trusted = reloading_context(*live).get_ca_certs()
    assert len(trusted) == 1 + keeps_the_old
    assert "other" in str(trusted)
