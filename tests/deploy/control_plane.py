"""A Kubernetes control plane without kubelets: pods are admitted and scheduled, but do not run.

It uses fixed ports, so `./test kubernetes` starts it in a private network namespace.
"""

import json
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
CHART = "deploy/helm/warrenmq"
TIMEOUT = 180
ZONE = "topology.kubernetes.io/zone"
# The first letter of a worker's name is its zone.
WORKERS = ["a1", "a2", "a3", "a4", "b1", "c1"]
CONTROLLERS = (
    "statefulset,disruption,job,serviceaccount,persistentvolume-binder,garbagecollector,pvc-protection,resourcequota"
)


def attempt(command: str, stdin: object = None, directory: Path = ROOT) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        shlex.split(command), input=json.dumps(stdin), cwd=directory, capture_output=True, text=True, timeout=TIMEOUT
    )


def run(command: str, stdin: object = None, directory: Path = ROOT) -> str:
    result = attempt(command, stdin, directory)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def get(what: str) -> Any:
    return json.loads(run(f"kubectl get -o json {what}"))


def create(*objects: dict[str, Any]) -> None:
    items = [{"apiVersion": "v1"} | item for item in objects]
    run("kubectl create -f -", {"apiVersion": "v1", "kind": "List", "items": items})


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.5)


@contextmanager
def background(command: str, directory: Path) -> Iterator[None]:
    with subprocess.Popen(shlex.split(command), cwd=directory) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def control_plane(directory: Path) -> Iterator[None]:
    token = secrets.token_hex()
    (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    run("openssl genrsa -out sa.key 2048", directory=directory)
    with pytest.MonkeyPatch.context() as patch, ExitStack() as processes:
        patch.setenv("KUBECONFIG", str(directory / "kubeconfig"))
        patch.setenv("KUBECACHEDIR", str(directory / "cache"))
        run("kubectl config set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify")
        run(f"kubectl config set-credentials test --token={token}")
        run("kubectl config set-context test --cluster=test --user=test")
        run("kubectl config use-context test")
        processes.enter_context(background("etcd --data-dir etcd --unsafe-no-fsync", directory))
        api_server = """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address=127.0.0.1
            --advertise-address=10.99.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16
            --token-auth-file=tokens.csv --authorization-mode=RBAC --service-account-issuer=test
            --service-account-key-file=sa.key --service-account-signing-key-file=sa.key
            --feature-gates=PodTopologyLabelsAdmission=true --disable-admission-plugins=TaintNodesByCondition"""
        processes.enter_context(background(api_server, directory))
        wait_until("the API server is ready", lambda: attempt("kubectl get --raw /readyz").returncode == 0)
        for program in ["kube-scheduler", f"kube-controller-manager --controllers={CONTROLLERS}"]:
            command = f"{program} --kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
            processes.enter_context(background(command, directory))
        add_workers()
        yield


def add_workers() -> None:
    create(*({
        "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: name[0]}},
        "status": {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "100"}},
    } for name in WORKERS))
    create(*({
        "kind": "PersistentVolume",
        "metadata": {"name": f"volume-{number}"},
        "spec": {"capacity": {"storage": "50Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}},
    } for number in range(40)))
