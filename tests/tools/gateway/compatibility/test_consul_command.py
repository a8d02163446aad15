"""``consul kv``, ``consul watch`` and ``consul lock``."""

from __future__ import annotations

import json
import re
from functools import partial
from itertools import accumulate

import pytest
import trio

from tests.tiers import sample

from .deployment import PATIENCE, Deployment, needs

pytestmark = needs("consul")


async def test_kv(deployment: Deployment) -> None:
    kv = partial(deployment.run, "consul", "kv")
    await kv("put", "-flags=42", "app/a", "one")
    await kv("put", "app/folder/é b", "two")
    assert await kv("get", "app/a") == "one\n"
    assert await kv("get", "-keys", "app/") == "app/a\napp/folder/\n"
    assert await kv("get", "-recurse") == "app/a:one\napp/folder/é b:two\n"

    details = dict(re.findall(r"(\w+) +(.*)", await kv("get", "-detailed", "app/a")))
    assert details["Flags"] == "42"
    cas = "-cas", f"-modify-index={details['ModifyIndex']}", "app/a"
    await kv("put", *cas, "three")
    assert "CAS failed" in await kv("put", *cas, "four", code=1)
    assert "CAS failed" in await kv("delete", *cas, code=1)

    exported = await kv("export", "app/")
    (deployment.folder / "keys.json").write_text(exported)
    await kv("delete", "-recurse", "app/")
    assert "No key exists" in await kv("get", "app/a", code=1)
    await kv("import", "@keys.json")
    assert await kv("export", "app/") == exported
    assert len(json.loads(exported)) == 2

    assert "403" in await kv("put", "other/a", "one", code=1)
    assert "501" in await deployment.run("consul", "catalog", "nodes", code=1)
    assert await deployment.run("consul", "catalog", "datacenters") == "dc1\n"
    assert "No services" in await deployment.run("consul", "catalog", "services")


@pytest.mark.parametrize("what", ["-type=key -key=app/a", "-type=keyprefix -prefix=app/"])
async def test_watch(deployment: Deployment, what: str) -> None:
    call = deployment.endpoint.call
    await call("PUT", "kv/app/a?flags=100")
    async with deployment.running("consul", "watch", *what.split(), "cat > seen"):
        for flags in range(100, 105):
            await deployment.until_file("seen", f'"Flags":{flags}')
            await call("PUT", f"kv/app/a?flags={flags + 1}")
        await deployment.until_file("seen", '"Flags":105')
        await call("DELETE", "kv/app/a")
        await deployment.until_file("seen", "null\n")


@pytest.mark.parametrize("permits", [1, 2])
async def test_lock_admits_as_many_as_it_should(deployment: Deployment, permits: int) -> None:
    work = "echo 1 >> steps; until [ -e go ]; do sleep 0.1; done; sleep 0.3; echo -1 >> steps"
    lock = partial(deployment.run, "consul", "lock", f"-n={permits}", "app/lock", work)
    async with trio.open_nursery() as nursery:
        for gateway in deployment.gateways * 3:
            nursery.start_soon(partial(lock, CONSUL_HTTP_ADDR=gateway.endpoint.url))
        await deployment.until_file("steps", "1\n" * permits)
        await trio.sleep(2)  # time for one too many
        (deployment.folder / "go").touch()
    steps = [*map(int, (deployment.folder / "steps").read_text().split())]
    assert (len(steps), max(accumulate(steps))) == (12, permits)


@pytest.mark.parametrize("permits", sample([1, 2], [1], rest="release"))
async def test_lock_stops_its_command_when_the_session_ends(
    deployment: Deployment, permits: int
) -> None:
    work = f"touch began; exec sleep {2 * PATIENCE}"
    async with deployment.running("consul", "lock", f"-n={permits}", "app/lock", work) as holder:
        await deployment.until_file("began")
        (session,) = (await deployment.endpoint.call("GET", "session/list")).json
        await deployment.endpoint.call("PUT", f"session/destroy/{session['ID']}")
        with trio.fail_after(PATIENCE):
            await holder.wait()
    assert "signal: terminated" in (deployment.folder / "log").read_text()
