"""The cluster of compose.yaml loses no write while containers are killed, wiped and restarted."""

from __future__ import annotations

import json
import threading
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest

from bench.harness.cluster import free_addresses

from .tools import (
    ROOT,
    attempt,
    block,
    environment,
    http,
    inspect,
    probe,
    require,
    run,
    unique_name,
    until,
)

MEMBERS = "kv-0", "kv-1", "kv-2"


class Project:
    """The containers of compose.yaml, under a name of their own."""

    def __init__(self, base: str) -> None:
        self.name, self.token = unique_name(), ""
        self.port = free_addresses(1)[0].port
        self.acknowledged: list[int] = []
        self.program = ["docker", "compose"]
        if attempt(*self.program, "version").returncode:
            require("docker-compose")
            self.program = ["docker-compose"]
        self.environment = environment(
            COMPOSE_FILE=ROOT / "docs/deploy/compose.yaml",
            COMPOSE_PROJECT_NAME=self.name,
            COMPOSE_HTTP_TIMEOUT=600,
            PAXOSKV_BASE=base,
            PAXOSKV_GATEWAY_PORT=self.port,
        )

    def compose(self, *words: str) -> str:
        return run(*self.program, *words, env=self.environment)

    def container(self, service: str) -> str:
        labels = {"project": self.name, "service": service}
        filters = [f"--filter=label=com.docker.compose.{k}={v}" for k, v in labels.items()]
        return run("docker", "ps", "--all", "--quiet", *filters)

    def follow_the_manual(self) -> None:
        script = block("containers.md", "docker compose up") + 'echo " $TOKEN"'
        script = script.replace("docker compose", " ".join(self.program))
        script = script.replace(":8500", f":{self.port}")
        shown = run("bash", "-ec", script, cwd=ROOT, env=self.environment)
        *_, answer, self.token = shown.split()
        assert answer == "true"

    def wait_until_ready(self, *services: str) -> None:
        for each in services:
            container = self.container(each)
            until(lambda it=container: probe(it, "/readyz") == 200, f"{each} is ready")

    def members(self) -> dict[str, str]:
        """Return the ids of the members, by host."""
        listed = run("docker", "exec", self.container("gateway"), "paxoskv", "members")
        rows = [*map(json.loads, listed.splitlines())]
        assert [each["state"] for each in rows] == ["member"] * 3
        return {each["address"].partition(":")[0]: each["acceptor"] for each in rows}

    def wipe(self, *services: str) -> None:
        for each in services:
            run("docker", "rm", "--force", self.container(each))
            run("docker", "volume", "rm", f"{self.name}_{each.replace('kv', 'data')}")

    def replace(self, service: str) -> None:
        """Wipe a member's volume, and check that only this member gets a new id."""
        before = self.members()
        self.wipe(service)
        self.wait_for_writes()
        self.compose("up", "--detach", "--no-deps", service)
        self.wait_until_ready(service)
        assert [host for host, now in self.members().items() if now != before[host]] == [service]

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write through the gateway during a block, and then find every acknowledged write."""
        done = threading.Event()

        def write() -> None:
            for number in count():
                path = f"/v1/kv/app/n/{number}"
                if http("127.0.0.1", self.port, path, b"%d" % number, self.token) == (200, b"true"):
                    self.acknowledged.append(number)
                if done.wait(0.05):
                    return

        writer = threading.Thread(target=write)
        writer.start()
        try:
            self.wait_for_writes()
            yield
            self.wait_for_writes()
        finally:
            done.set()
            writer.join()
        status, body = http("127.0.0.1", self.port, "/v1/kv/app/n/?recurse", token=self.token)
        assert status == 200, body
        found = {each["Key"]: int(b64decode(each["Value"])) for each in json.loads(body)}
        assert [each for each in self.acknowledged if found.get(f"app/n/{each}") != each] == []

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 10
        until(lambda: len(self.acknowledged) >= goal, "writes succeed")


@pytest.fixture
def project(base: str, image: str) -> Iterator[Project]:
    require("curl")
    project = Project(base)
    try:
        project.follow_the_manual()
        project.wait_until_ready(*MEMBERS, "gateway")
        assert run("docker", "wait", project.container("bootstrap")) == "0"
        yield project
    finally:
        logs = project.compose("logs", "--no-color")
        print(logs)  # for the report of a test that fails
        project.compose("down", "--volumes", "--rmi", "local", "--timeout", "1")
    assert "Traceback" not in logs


def check_confinement(project: Project) -> None:
    for service in (*MEMBERS, "gateway", "bootstrap", "cert"):
        found = inspect(project.container(service))
        assert found["Config"]["User"] == "10001:10001"
        assert found["HostConfig"]["ReadonlyRootfs"]
        bindings = (found["HostConfig"]["PortBindings"] or {}).values()
        published = [each["HostIp"] for port in bindings for each in port]
        assert published == (["127.0.0.1"] if service == "gateway" else [])
    assert "ca.key" not in run("docker", "exec", project.container("kv-0"), "ls", "/tls")
    assert http("127.0.0.1", project.port, "/v1/kv/app/color")[0] == 403


def test_a_kill_a_wiped_volume_and_a_restart_of_each(project: Project) -> None:
    check_confinement(project)
    with project.writing():
        run("docker", "kill", project.container("kv-1"))
        project.wait_for_writes()
        run("docker", "start", project.container("kv-1"))
        project.wait_until_ready("kv-1")
        project.replace("kv-0")
        for service in (*MEMBERS, "gateway"):
            container = project.container(service)
            run("docker", "stop", container)
            assert inspect(container)["State"]["ExitCode"] == 0
            run("docker", "start", container)
            project.wait_until_ready(service)
    first = project.container("kv-0")
    until(lambda: inspect(first)["State"]["Health"]["Status"] == "healthy", "kv-0 is healthy")


def test_long_every_volume_is_lost_in_turn_and_then_two_at_once(project: Project) -> None:
    with project.writing():
        for service in MEMBERS:
            project.replace(service)
        members = project.members()
        project.compose("up", "--detach")  # renews the certificates, and repeats `bootstrap`
        assert run("docker", "wait", project.container("bootstrap")) == "0"
        for service in (*MEMBERS, "gateway"):
            logs = "docker", "logs", project.container(service)
            until(lambda it=logs: "read the certificates" in attempt(*it).stderr, "it has reloaded")
        project.compose("down")
        project.compose("up", "--detach")
        project.wait_until_ready(*MEMBERS, "gateway")
        assert project.members() == members

    project.wipe("kv-0", "kv-1")
    project.compose("up", "--detach")
    assert run("docker", "wait", project.container("bootstrap")) in {"4", "6"}
    for service in MEMBERS:
        container = project.container(service)
        assert (probe(container, "/livez"), probe(container, "/readyz")) == (200, 503)
