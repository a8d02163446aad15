"""kubernetes.yaml, with a real API server and controllers. Docker stands in for a kubelet."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bench.harness.cluster import free_addresses

from .tools import (
    PATIENCE,
    ROOT,
    attempt,
    block,
    environment,
    private_network,
    probe,
    require,
    run,
    until,
)

CONTROLLERS = "statefulset,deployment,replicaset,serviceaccount,disruption"


class ControlPlane:
    """etcd, the API server and the controllers, on loopback."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.environment = environment(KUBECONFIG=folder / "config", HOME=folder)
        client, peer, api = free_addresses(3)
        token = secrets.token_hex()
        (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", folder / "accounts.key", 2048)
        self._start(
            f"etcd --data-dir etcd --listen-client-urls http://{client}",
            f"--advertise-client-urls http://{client} --listen-peer-urls http://{peer}",
            f"--initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}",
        )
        self._start(
            f"kube-apiserver --etcd-servers http://{client} --secure-port {api.port}",
            "--bind-address 127.0.0.1 --advertise-address 127.0.0.1",
            "--endpoint-reconciler-type none",
            "--cert-dir certs --token-auth-file tokens --service-cluster-ip-range 10.79.0.0/24",
            "--service-account-key-file accounts.key --service-account-issuer test",
            "--service-account-signing-key-file accounts.key",
        )
        ca = str(folder / "certs/apiserver.crt")
        cluster = {"server": f"https://{api}", "certificate-authority": ca}
        context = {"cluster": "it", "user": "it", "namespace": "prod"}
        config = {
            "clusters": [{"name": "it", "cluster": cluster}],
            "users": [{"name": "it", "user": {"token": token}}],
            "contexts": [{"name": "it", "context": context}],
            "current-context": "it",
        }
        (folder / "config").write_text(json.dumps(config))
        until(lambda: not self.attempt("get", "--raw=/readyz").returncode, "the API server is up")
        self._start(
            "kube-controller-manager --kubeconfig config --leader-elect=false --secure-port 0",
            f"--controllers {CONTROLLERS}",
        )

    def _start(self, *lines: str) -> None:
        process = subprocess.Popen(" ".join(lines).split(), cwd=self.folder, env=self.environment)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def attempt(self, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return attempt("kubectl", *words, env=self.environment, **options)

    def kubectl(self, *words: str) -> str:
        return run("kubectl", *words, env=self.environment)

    def get(self, *what: str) -> Any:
        return json.loads(self.kubectl("get", *what, "--output=json"))

    def pods(self) -> list[dict[str, Any]]:
        return self.get("pods")["items"]


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Follow the manual in a namespace that admits only the most restricted pods."""
    require("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
    folder = tmp_path_factory.mktemp("kubernetes")
    (folder / "docs").symlink_to(ROOT / "docs")
    with ExitStack() as stack:
        plane = ControlPlane(folder, stack)
        plane.kubectl("create", "namespace", "prod")
        policy = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        plane.kubectl("label", "namespace", "prod", *policy)
        script = f'paxoskv() {{ {sys.executable} -m paxoskv "$@"; }}\n'
        script += 'kubectl() { command kubectl --warnings-as-errors "$@" --validate=strict; }\n'
        script += block("containers.md", "create secret")
        run("bash", "-ec", script, cwd=folder, env=plane.environment)
        until(lambda: len(plane.pods()) == 5, "all pods exist, although none is ready")
        yield plane


def test_the_pods_are_confined_and_have_probes(kubernetes: ControlPlane) -> None:
    for pod in kubernetes.pods():
        (container,) = pod["spec"]["containers"]
        assert container["securityContext"]["readOnlyRootFilesystem"]
        assert not [each for each in container["ports"] if "hostPort" in each]
        assert container["livenessProbe"]["httpGet"]["path"] == "/livez"
        assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
    for service in kubernetes.get("services")["items"]:
        assert service["spec"]["type"] == "ClusterIP"
        selector = ",".join(map("=".join, service["spec"]["selector"].items()))
        assert len(kubernetes.get("pods", "--selector", selector)["items"]) in {2, 3}
    assert kubernetes.get("service/kv")["spec"]["publishNotReadyAddresses"]


def test_only_one_member_is_evicted_at_a_time(kubernetes: ControlPlane) -> None:
    def set_ready(pod: str, healthy: int) -> None:
        condition = {"type": "Ready", "status": "True"}
        patch = json.dumps({"status": {"phase": "Running", "conditions": [condition]}})
        kubernetes.kubectl("patch", "pod", pod, "--subresource=status", "--patch", patch)
        goal = f"--for=jsonpath={{.status.currentHealthy}}={healthy}"
        kubernetes.kubectl("wait", "pdb/kv", goal, f"--timeout={PATIENCE}s")

    def evict(pod: str) -> subprocess.CompletedProcess[str]:
        body = json.dumps(
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        )
        url = f"/api/v1/namespaces/prod/pods/{pod}/eviction?dryRun=All"
        return kubernetes.attempt("create", "--raw", url, "--filename=-", input=body)

    set_ready("kv-0", 1)
    set_ready("kv-1", 2)
    assert "disruption budget" in evict("kv-0").stderr
    set_ready("kv-2", 3)
    assert evict("kv-0").returncode == 0


def run_in_docker(kubernetes: ControlPlane, pod: dict[str, Any], image: str, network: str) -> str:
    """Start a pod's container with its name, user, variables, volumes and command."""
    metadata, spec = pod["metadata"], pod["spec"]
    (container,) = spec["containers"]
    user = spec["securityContext"]
    options = [f"--user={user['runAsUser']}:{user['runAsGroup']}", "--read-only", "--cap-drop=ALL"]
    if "subdomain" in spec:
        options += [f"--network-alias={spec['hostname']}.{spec['subdomain']}.prod.svc"]
    variables: dict[str, str] = {}
    for each in container.get("env", ()):
        if "valueFrom" in each:
            value = metadata[each["valueFrom"]["fieldRef"]["fieldPath"].removeprefix("metadata.")]
        else:
            value = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], each["value"])
        variables[each["name"]] = value
        options += [f"--env={each['name']}={value}"]
    volumes = {each["name"]: each for each in spec["volumes"]}
    for mount in container["volumeMounts"]:
        claim = volumes[mount["name"]].get("persistentVolumeClaim", {}).get("claimName")
        folder = kubernetes.folder / (claim or f"{metadata['name']}-{mount['name']}")
        folder.mkdir(exist_ok=True)
        if secret := volumes[mount["name"]].get("secret"):
            for name, data in kubernetes.get("secret", secret["secretName"])["data"].items():
                (folder / name).write_bytes(b64decode(data))
                (folder / name).chmod(secret["defaultMode"])
        else:
            (folder / "lost+found").mkdir(0o700, exist_ok=True)
        run("chgrp", "--recursive", user["fsGroup"], folder)  # root remains the owner
        folder.chmod(0o2775)
        options += [f"--volume={folder}:{mount['mountPath']}"]
    command = [*container["command"], *container.get("args", ())]
    start = "docker", "run", "--detach", f"--network={network}", f"--label={network}"
    return run(*start, *options, image, *command)


def dry_run(kubernetes: ControlPlane, *what: str) -> dict[str, Any]:
    """Return an object as the API server would create it."""
    options = "--dry-run=server", "--warnings-as-errors", "--output=json"
    return json.loads(kubernetes.kubectl("create", *what, *options))


def backup_pods(kubernetes: ControlPlane) -> list[dict[str, Any]]:
    """Return the pod of the CronJob, and the pod that reads its backups."""
    job = dry_run(kubernetes, "job", "tonight", "--from=cronjob/kv-backup")
    reader = dry_run(kubernetes, f"--filename={ROOT}/docs/deploy/kubernetes-backups.yaml")
    return [{**job["spec"]["template"], "metadata": job["metadata"]}, reader]


def test_every_secret_and_claim_of_a_pod_exists(kubernetes: ControlPlane) -> None:
    existing = kubernetes.kubectl("get", "secrets,pvc", "--output=name").split()
    for pod in (*kubernetes.pods(), *backup_pods(kubernetes)):
        for volume in pod["spec"]["volumes"]:
            if secret := volume.get("secret"):
                assert f"secret/{secret['secretName']}" in existing
            if claim := volume.get("persistentVolumeClaim"):
                assert f"persistentvolumeclaim/{claim['claimName']}" in existing


def test_a_stuck_job_ends_before_the_next_one_is_due(kubernetes: ControlPlane) -> None:
    purge = dry_run(kubernetes, f"--filename={ROOT}/docs/deploy/kubernetes-purge.yaml")
    for cron_job, hours in (purge, 1), (kubernetes.get("cronjob/kv-backup"), 24):
        assert cron_job["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] < hours * 3600


def back_up_twice(kubernetes: ControlPlane, image: str, network: str) -> Path:
    """Run the nightly job twice, weeks apart, and fetch the backup that it has kept."""
    job, reader = backup_pods(kubernetes)
    assert run("docker", "wait", run_in_docker(kubernetes, job, image, network)) == "0"
    (old,) = kubernetes.folder.glob("kv-backups/*.backup")
    os.utime(old.rename(old.with_stem("old")), (0, 0))
    assert run("docker", "wait", run_in_docker(kubernetes, job, image, network)) == "0"
    (new,) = kubernetes.folder.glob("kv-backups/*.backup")
    reading = run_in_docker(kubernetes, reader, image, network)
    fetched = kubernetes.folder / "kv.backup"
    run("sh", "-c", f"docker exec {reading} cat /backups/{new.name} > {fetched}")
    return fetched


def test_long_the_commands_of_the_pods_make_a_cluster(kubernetes: ControlPlane, image: str) -> None:
    def wait_for(kind: str, status: int) -> None:
        for name, pod in pods.items():
            (container,) = pod["spec"]["containers"]
            asked = container[kind]["httpGet"]
            port = {each["name"]: each["containerPort"] for each in container["ports"]}[
                asked["port"]
            ]
            answers = partial(probe, running[name], asked["path"], port)
            until(lambda it=answers: it() == status, f"the {kind} of {name} gets {status}")

    pods = {each["metadata"]["name"]: each for each in kubernetes.pods()}
    with private_network() as network:
        running = {name: run_in_docker(kubernetes, pods[name], image, network) for name in pods}
        wait_for("livenessProbe", 200)
        wait_for("readinessProbe", 503)
        command = block("containers.md", "exec kv-0").partition(" -- ")[2]
        run("docker", "exec", running["kv-0"], *command.split())
        wait_for("readinessProbe", 200)

        duel = block("containers.md", "exec deploy/kv-gateway").partition(" -- ")[2]
        gateway = next(running[name] for name in pods if name.startswith("kv-gateway"))
        shown = run("docker", "exec", gateway, "sh", "-c", duel.replace("seconds 30", "seconds 1"))
        assert "no version was won twice" in shown

        run("docker", "exec", running["kv-0"], "paxoskv", "put", "k", "1", "--timeout=120")
        backup = back_up_twice(kubernetes, image, network)
        run("docker", "rm", "--force", *running.values())
        for volume in kubernetes.folder.glob("data-kv-*"):
            shutil.rmtree(volume)
        running = {name: run_in_docker(kubernetes, pods[name], image, network) for name in pods}
        wait_for("livenessProbe", 200)
        with backup.open("rb") as file:
            run("docker", "exec", "-i", running["kv-0"], *command.split(), "--from=-", stdin=file)
        wait_for("readinessProbe", 200)
        assert run("docker", "exec", running["kv-1"], "paxoskv", "get", "--raw", "k") == "1"
