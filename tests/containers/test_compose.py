"""The cluster of compose.yaml loses no write while containers are killed, wiped and restarted."""

from __future__ import annotations

import json
import threading
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from bench.harness.cluster import free_addresses
from tests.member.backup.files import read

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

    def script(self, containing: str) -> str:
        """Return a block of the manual, with this project's program and port."""
        script = block("containers.md", containing)
        script = script.replace("docker compose", " ".join(self.program))
        return script.replace(":8500", f":{self.port}")

    def follow(self, containing: str, folder: Path) -> CompletedProcess[str]:
        done = attempt("bash", "-ec", self.script(containing), cwd=folder, env=self.environment)
        print(done.stdout, done.stderr)  # for the report of a test that fails
        return done

    def paxoskv(self, service: str, *words: str) -> CompletedProcess[str]:
        """Run a command in a new container of a service."""
        start = *self.program, "run", "--rm", "-T", "--no-deps", service
        return attempt(*start, "paxoskv", *words, "--timeout=120", env=self.environment)

    def back_up(self, folder: Path) -> Path:
        assert self.follow("> kv.partial", folder).returncode == 0
        (file,) = folder.iterdir()
        assert file.stat().st_mode & 0o777 == 0o600
        return file

    def follow_the_manual(self) -> None:
        script = self.script("export COMPOSE_FILE") + 'echo " $TOKEN"'
        shown = run("bash", "-ec", script, cwd=ROOT, env=self.environment)
        *_, answer, self.token = shown.split()
        assert answer == "true"

    def wait_until_ready(self, *services: str) -> None:
        for each in services:
            container = self.container(each)
            until(lambda it=container: probe(it, "/readyz") == 200, f"{each} is ready")

    def members(self, number: int = 3) -> dict[str, str]:
        """Return the ids of the members, by host."""
        listed = run("docker", "exec", self.container("gateway"), "paxoskv", "members")
        rows = [*map(json.loads, listed.splitlines())]
        assert [each["state"] for each in rows] == ["member"] * number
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
        project.environment["COMPOSE_PROFILES"] = "five,app"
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
        assert found["HostConfig"]["Memory"] == (2**30 if service in MEMBERS else 0)
    assert "ca.key" not in run("docker", "exec", project.container("kv-0"), "ls", "/tls")
    assert http("127.0.0.1", project.port, "/v1/kv/app/color")[0] == 403


def test_the_image_runs_the_duel(project: Project) -> None:
    script = project.script("gateway python -m bench duel").replace("--seconds 30", "--seconds 5")
    shown = run("bash", "-ec", script, env=project.environment)
    assert "Decisions in each second" in shown
    assert "no version was won twice" in shown.splitlines()[-1]


def test_a_kill_a_wiped_volume_and_a_restart_of_each(project: Project, tmp_path: Path) -> None:
    check_confinement(project)
    with project.writing():
        run("docker", "kill", project.container("kv-1"))
        project.wait_for_writes()
        assert "app/color" in read(project.back_up(tmp_path).read_bytes()).latest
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
    _, *check = inspect(first)["Config"]["Healthcheck"]["Test"]
    proxied = "docker", "exec", "--env=http_proxy=http://127.0.0.1:1", "--env=no_proxy=", first
    until(lambda: attempt(*proxied, *check).returncode == 0, "the health check ignores a proxy")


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


def test_long_an_application_a_backup_and_a_restore(project: Project, tmp_path: Path) -> None:
    assert project.follow("put app/size", tmp_path).returncode == 0
    for service in "app", "backup":
        files = project.compose("run", "--rm", "-T", "--no-deps", service, "ls", "/tls")
        assert files.split() == [f"{service}.key", f"{service}.pem", "ca.pem"]
        denied = project.paxoskv(service, "put", "other", "1")
        assert (denied.returncode, "may not write" in denied.stderr) == (6, True)

    data, members = project.back_up(tmp_path).read_bytes(), project.members()
    assert project.paxoskv("app", "put", "app/size", "4").returncode == 0
    (file := tmp_path / "2026-03-01.backup").write_bytes(data[:-1])
    assert project.follow("bootstrap --from", tmp_path).returncode == 6
    assert project.members() == members

    file.write_bytes(data)
    restored = project.follow("bootstrap --from", tmp_path)
    assert (restored.returncode, "longest TTL" in restored.stderr) == (0, True)
    project.wait_until_ready(*MEMBERS, "gateway")
    assert project.paxoskv("app", "get", "--raw", "app/size").stdout == "3"
    answer = http("127.0.0.1", project.port, "/v1/kv/app/color?raw", token=project.token)
    assert answer == (200, b"green")


def test_long_five_members_and_three_again(project: Project, tmp_path: Path) -> None:
    three, usual = project.members(), project.environment
    _, *exported = project.script("members --add").splitlines()[0].split()
    with project.writing():
        assert project.follow("members --add", tmp_path).returncode == 0
        project.environment = usual | dict(each.split("=") for each in exported)
        project.wait_until_ready(*MEMBERS, "kv-3", "kv-4", "gateway")
        assert project.members(5).items() > three.items()
        project.wait_for_writes()
        assert project.follow("members --remove", tmp_path).returncode == 0
        project.environment = usual
        project.wait_until_ready(*MEMBERS, "gateway")
    assert project.members() == three
