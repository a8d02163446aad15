"""OpenTofu keeps its state behind a gateway, and locks it. No provider is downloaded."""

from __future__ import annotations

from functools import partial
from random import Random

import trio

from .deployment import PATIENCE, Deployment, needs

pytestmark = needs("tofu")

CONFIGURATION = """
terraform {
  backend "consul" {
    path = "app/state"
  }
}

resource "terraform_data" "text" {
  triggers_replace = file("text")
  provisioner "local-exec" {
    command = "touch began; while [ -e wait ]; do sleep 0.1; done"
  }
}
"""

APPLY = "apply", "-auto-approve", "-no-color"


async def test_state_and_lock(deployment: Deployment) -> None:
    folder, tofu = deployment.folder, partial(deployment.run, "tofu")
    (folder / "main.tf").write_text(CONFIGURATION)
    (folder / "text").write_text("small")
    await tofu("init")

    (folder / "wait").touch()
    async with deployment.running("tofu", *APPLY) as first:
        await deployment.until_file("began")
        refusal = await tofu(*APPLY, code=1, CONSUL_HTTP_ADDR=deployment.endpoint.url)
        assert "Error acquiring the state lock" in refusal
        (folder / "wait").unlink()
        with trio.fail_after(PATIENCE):
            assert await first.wait() == 0
    await tofu("plan", "-detailed-exitcode")  # the state is up to date, and the lock is free

    for size in (600_000, 10):  # OpenTofu cuts a large state into pieces
        (folder / "text").write_text(Random(size).randbytes(size).hex())
        await tofu("plan", "-detailed-exitcode", code=2)
        await tofu(*APPLY)
        await tofu("plan", "-detailed-exitcode")
        pieces = await deployment.endpoint.call("GET", "kv/app/state/tfstate.?keys")
        assert (len(pieces.pairs) > 1) == (size > 10)

    await tofu("workspace", "new", "second")
    assert (await tofu("workspace", "list")).split()[-3:] == ["default", "*", "second"]
    await tofu("workspace", "select", "default")
    await tofu("workspace", "delete", "second")
