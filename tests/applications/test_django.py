"""The middleware of ``docs/applications.md`` under Django and ASGI."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.support.waiting import eventually

from . import work
from .deployment import BUG, MODULES, deploy, stop


async def test_a_dropped_request_keeps_its_lock_until_its_view_ends(tmp_path: Path) -> None:
    async def next_request() -> None:
        assert await site.request("GET", "/report?cart=7") == (200, {"done": True})

    async with deploy(tmp_path) as site:
        host, port = site.address
        (tmp_path / work.STALL).touch()
        async with site.running("carts.py", "--port", str(port), "--workers", "1") as uvicorn:
            await eventually(lambda: "Uvicorn running" in site.log)
            async with await trio.open_tcp_stream(host, port) as browser:
                await browser.send_all(b"GET /report?cart=7 HTTP/1.1\r\nHost: shop\r\n\r\n")
                await eventually(lambda: site.events("began"))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(next_request)
                with trio.fail_after(30):
                    async for _ in site.kv.watch("carts/7"):
                        if len(await site.kv.contenders("carts/7")) == 2:
                            break
                (tmp_path / work.STALL).unlink()
            assert not await site.kv.contenders("carts/7")
            await stop(uvicorn)
        assert len(site.events("done")) == 2
        assert not site.events("overlap")
        assert site.log.count("GET /report") == 1  # the first request was indeed dropped
        assert "garbage collected" not in site.log


@pytest.mark.release
async def test_a_worker_is_replaced_when_its_client_has_failed(tmp_path: Path) -> None:
    async with deploy(tmp_path) as site:
        (tmp_path / "carts.py").write_text(BUG + MODULES["carts.py"])
        async with site.running("carts.py", "--port", str(site.address.port)):
            with trio.fail_after(60):
                while not site.events("began"):
                    await site.request("GET", "/report?cart=1")
                (tmp_path / f"bug-{site.events('began')[0].pid}").touch()
                while site.log.count("Started server process") < 3:
                    await site.request("GET", "/report?cart=2")
            assert "a planted bug" in site.log
