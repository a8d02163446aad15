"""A member and a gateway follow their certificate files, without any signal."""

from __future__ import annotations

import signal
import ssl
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest

from bench.harness.certificates import certify, install, make_ca
from bench.harness.cluster import acceptor_processes
from paxoskv.net.tls import client_context
from tests.conftest import needs_openssl
from tests.support.waiting import eventually
from tests.tiers import sample
from tests.tools.gateway.process import rest_of_line, running

from .steps import client, log

pytestmark = [needs_openssl, pytest.mark.processes]


def get(url: str, ca: Path | None = None) -> str:
    opener = build_opener(
        ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=ca))
    )
    try:
        with opener.open(url, timeout=60) as response:
            return response.read().decode()
    except HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.parametrize("expired", sample(["cert", "https-cert"], ["cert"]))
async def test_a_gateway_is_not_ready_until_its_certificate_is_renewed(
    tmp_path: Path, expired: str
) -> None:
    ca = make_ca(tmp_path, "ca")
    good, bad = certify(ca, "good"), certify(ca, "bad", days=(-2, -1))
    live = install(tmp_path / "live", bad)
    tls, https = (live, good) if expired == "cert" else (good, live)
    async with acceptor_processes(1, "--memory", *good.options) as (member,):
        options = f"--listen 127.0.0.1:0 --metrics 127.0.0.1:0 --cluster {member.address}"
        options += f" --https-cert {https.cert} --https-key {https.key}"
        with running("gateway", *options.split(), *tls.options) as gateway:
            probes = rest_of_line(gateway, "metrics at ").removesuffix("/metrics")
            url = rest_of_line(gateway, "listening on ")
            rest_of_line(gateway, f"'bad' in {live.cert} has expired")
            assert f"certificate has expired (--{expired})" in get(f"{probes}/readyz")
            assert f'expires_soon{{file="{expired}"}} 1' in get(f"{probes}/metrics")
            install(live.ca.parent, good)
            rest_of_line(gateway, "read the certificates again")
            await eventually(lambda: get(f"{probes}/readyz") == "ready\n")
            assert ":0" in get(f"{url}/v1/status/leader", ca.ca)
            assert "\npaxoskv_certificate_reload_failed 0" in get(f"{probes}/metrics")
            live.key.write_text("")
            gateway.send_signal(signal.SIGHUP)
            await eventually(lambda: "reload_failed 1.0" in get(f"{probes}/metrics"), 0.1)


async def test_a_member_and_a_gateway_move_to_another_ca(tmp_path: Path) -> None:
    old, new = (certify(make_ca(tmp_path, f"{name}-ca"), name) for name in ("old", "new"))
    live = install(tmp_path / "live", old)
    async with acceptor_processes(1, "--memory", *live.options) as (member,):
        options = "--listen", "127.0.0.1:0", "--cluster", member.address, "--timeout", "60"
        with running("gateway", *options, *live.options) as gateway:
            health = rest_of_line(gateway, "listening on ") + "/v1/status/leader"
            assert ":0" in get(health)
            install(live.ca.parent, new)
            assert "a CA was removed" in rest_of_line(gateway, "read the certificates again")
            await eventually(lambda: "a CA was removed" in log(member))
            await eventually(lambda: ":0" in get(health))
        async with client([member], client_context(*new)) as kv:
            assert await kv.get("foo") is None
