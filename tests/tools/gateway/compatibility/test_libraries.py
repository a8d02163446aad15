"""The Consul libraries of Python and of Node.js."""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from threading import Timer

import pytest
import trio

from .deployment import Deployment, needs

NODE_PATH = os.environ.get("NODE_PATH", "")


@needs()
@pytest.mark.skipif(not find_spec("consul"), reason="not installed: py-consul")
async def test_py_consul(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [each for each in os.environ if each.startswith("CONSUL_")]:
        monkeypatch.delenv(name)  # py-consul would prefer them to its arguments
    await trio.to_thread.run_sync(use_py_consul, deployment)


def use_py_consul(deployment: Deployment) -> None:
    from consul import ACLPermissionDenied, Consul

    one, two = (
        Consul(*each.address, token=each.token, scheme="https", verify=str(deployment.ca))
        for each, _ in deployment.gateways
    )
    assert one.kv.put("app/a", "1", cas=0)
    assert not two.kv.put("app/a", "2", cas=0)
    _, seen = two.kv.get("app/a", consistency="consistent")
    one.kv.delete("app/a")
    one.kv.put("app/a", "1")
    assert not two.kv.put("app/a", "2", cas=seen["ModifyIndex"])
    with pytest.raises(ACLPermissionDenied):
        one.kv.put("other", "1")

    index, _ = one.kv.get("app", recurse=True)
    writer = Timer(0.5, one.kv.put, ["app/b", b"\xff"], {"flags": 5})
    writer.start()
    _, pairs = two.kv.get("app", recurse=True, index=index, wait="60s")
    writer.join()
    assert [(each["Value"], each["Flags"]) for each in pairs] == [(b"1", 0), (b"\xff", 5)]
    assert two.kv.get("app", keys=True, separator="/")[1] == ["app/"]

    first, second = (
        each.session.create(ttl=60, lock_delay=0, behavior="delete") for each in (one, two)
    )
    assert one.kv.put("app/a", "x", acquire=first)
    assert not two.kv.put("app/a", "y", acquire=second)
    assert two.session.renew(first)["ID"] == two.session.info(first)[1]["ID"] == first
    assert {each["ID"] for each in one.session.list()[1]} == {first, second}
    two.session.destroy(first)
    assert one.kv.get("app/a")[1] is None
    assert two.kv.put("app/a", "y", acquire=second)
    assert one.kv.delete("app/", recurse=True)
    assert two.kv.get("app/", recurse=True)[1] is None


@needs("node")
@pytest.mark.skipif(
    not any(Path(each, "consul").is_dir() for each in NODE_PATH.split(os.pathsep)),
    reason="not on the NODE_PATH: npm's consul",
)
async def test_npm_consul(deployment: Deployment) -> None:
    script = Path(__file__).with_name("npm_consul.js")
    assert await deployment.run("node", str(script), NODE_PATH=NODE_PATH) == "done\n"
