"""Several tasks may start and crash one simulated machine."""

from __future__ import annotations

import trio

from .cluster import Cluster
from .contention import World, run
from .processes import HERE


def test_a_delayed_start_waits_for_the_end_of_the_latest_process() -> None:
    async def scene(world: World) -> None:
        cluster = Cluster("", world.network, lambda _: None, world.observer.violated, [1])
        cluster.init()
        [machine] = cluster.members

        async def start_late() -> None:
            HERE.set("operator")
            world.processes.stop("operator")
            await machine.start(world.nursery)

        world.nursery.start_soon(start_late)
        await trio.sleep(1)
        await machine.start(world.nursery)
        await trio.sleep(1)
        world.processes.stop(machine.name)  # so that its tasks outlast the crash
        machine.crash(power=True)
        world.processes.go_on("operator")
        await trio.sleep(1)
        assert not machine.is_started
        world.processes.go_on(machine.name)
        await trio.sleep(1)
        assert machine.is_started

    run(0, scene, members=1)
