"""Installs the chart and the plain manifests in namespaces with Pod Security `restricted` and a ResourceQuota."""

import os
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from control_plane import CHART, ZONE, attempt, control_plane, create, get, run, wait_until

MANIFESTS = "kubectl apply -k deploy/kubernetes"
HELM = f"helm upgrade --install warrenmq {CHART}"
TLS = "--set tls.secretName=clients,tls.only=true,tls.verifyClients=true,tls.interNodeSecretName=nodes"


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")):
        yield


@pytest.fixture(autouse=True)
def namespace(kubernetes: None) -> Iterator[str]:
    name = f"test-{secrets.token_hex(4)}"
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    create({"kind": "Namespace", "metadata": {"name": name, "labels": labels}})
    run(f"kubectl config set-context --current --namespace={name}")
    run("kubectl create quota quota --hard=requests.cpu=8,requests.memory=16Gi,limits.memory=16Gi")
    wait_until("the quota applies", lambda: get("quota quota")["status"].get("used"))
    yield name
    print(run("kubectl get events"))


def await_scheduled(count: int, selector: str = "app.kubernetes.io/name=warrenmq") -> Any:
    query = f"pods -l {selector} --field-selector spec.nodeName!="
    wait_until(f"{count} pods with {selector} are scheduled", lambda: len(get(query)["items"]) == count)
    return get(query)["items"]


def set_ready(is_ready: bool, *ordinals: int) -> None:
    status = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}}
    for ordinal in ordinals:
        run(f"kubectl patch pod warrenmq-{ordinal} --subresource=status --patch-file=/dev/stdin", status)


def check_pods_and_backup_job() -> None:
    run("kubectl create job --from=cronjob/warrenmq-backup backup-now")
    await_scheduled(1, "job-name=backup-now")
    assert len({pod["spec"]["nodeName"] for pod in await_scheduled(3)}) == 3


@pytest.mark.parametrize("install", [MANIFESTS, HELM, f"{HELM} {TLS}"], ids=["manifests", "chart", "tls"])
def test_pods_are_scheduled_and_only_one_can_be_evicted(install: str, namespace: str) -> None:
    run(install)
    check_pods_and_backup_job()
    set_ready(True, 0, 1, 2)
    wait_until("a disruption is allowed", lambda: get("pdb warrenmq")["status"]["disruptionsAllowed"])

    def evict(pod: str) -> str:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return attempt(f"kubectl create --raw /api/v1/namespaces/{namespace}/pods/{pod}/eviction -f -", eviction).stderr

    assert evict("warrenmq-0") == ""
    assert "disruption budget" in evict("warrenmq-1")


def test_scaling_deletes_no_member_and_restarts_no_pod() -> None:
    run(HELM)
    await_scheduled(3)
    template = get("statefulset warrenmq")["spec"]["template"]
    set_ready(True, 0, 1)
    set_ready(False, 2)
    assert "would delete the cluster member warrenmq-1" in attempt(f"{HELM} --set replicas=1").stderr
    for replicas in [2, 3]:
        run(f"{HELM} --set replicas={replicas}")
        assert get("statefulset warrenmq")["spec"]["template"] == template
    run(f"{HELM} --set config=heartbeat=5")
    assert get("statefulset warrenmq")["spec"]["template"] != template


def test_the_previous_manifests_can_be_upgraded_and_then_adopted_by_helm() -> None:
    run(f"kubectl apply -k '{os.environ['EARLIER_MANIFESTS']}'")
    await_scheduled(3)
    original = get("statefulset warrenmq")["metadata"]["uid"]
    run(MANIFESTS)
    check_pods_and_backup_job()
    run(f"{HELM} --take-ownership --force-conflicts")
    assert get("statefulset warrenmq")["metadata"]["uid"] == original


def test_a_pod_stays_pending_if_it_would_make_the_zones_uneven() -> None:
    run(f"{HELM} --set replicas=5,zones.required=true,zones.tagNodes=true")
    wait_until("a pod is unschedulable", lambda: "topology spread constraints" in str(get("pods")))
    assert sorted(pod["metadata"]["labels"][ZONE] for pod in await_scheduled(4)) == list("aabc")


def test_releases_are_separate_and_their_volumes_outlive_them() -> None:
    run(HELM)
    run(f"helm install other {CHART} --set replicas=1,backup.enabled=false")
    await_scheduled(1, "app.kubernetes.io/name=other")
    await_scheduled(3)
    run(f"{HELM} {TLS} --set image.tag=next")
    run("helm uninstall warrenmq")
    claims = [claim["metadata"] for claim in get("pvc")["items"]]
    assert len([claim for claim in claims if "deletionTimestamp" not in claim]) == 5
