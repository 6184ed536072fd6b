"""Checks the chart's values, and runs its TLS configuration on a real node."""

import os
import shlex
import socket
import ssl
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import yaml
from control_plane import CHART, ROOT, TIMEOUT, attempt, background, run, wait_until


def render(values: str) -> dict[str, Any]:
    """The objects by kind. The Service is the one for clients."""
    objects = yaml.safe_load_all(run(f"helm template mq {CHART} --set {values}"))
    return {it["kind"]: it for it in objects if it and it["metadata"]["name"] != "mq-nodes"}


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ("backup.keep=0", "keep"),
        ("storage.diskFreeLimit=1.5Gi", "diskFreeLimit"),
        ("tls.secret=x", "secret"),
        ("tls.only=true", "tls.secretName"),
        ("config=heartbeat:30", "heartbeat"),
        ("config=heartbeat=", "heartbeat"),
    ],
)
def test_invalid_values_are_refused(values: str, named: str) -> None:
    result = attempt(f"helm template mq {CHART} --set {values}")
    assert result.returncode != 0 and named in result.stderr


def test_the_configuration_can_have_comments_includes_and_multiline_values() -> None:
    config = "# A comment\n\ninclude extra/*.conf\ndefault_pass = '''\ntwo words\n'''\nheartbeat=30 # seconds"
    assert config in render(shlex.quote(f"config={config}"))["ConfigMap"]["data"]["warrenmq.conf"]


def test_the_monitor_selects_the_metrics_port_and_the_rules_are_the_shipped_ones() -> None:
    objects = render("serviceMonitor.enabled=true,prometheusRule.enabled=true")
    monitor, service = objects["ServiceMonitor"]["spec"], objects["Service"]
    assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert service["metadata"]["labels"][monitor["jobLabel"]] == "warrenmq"
    ports = {port["name"]: port["port"] for port in service["spec"]["ports"]}
    assert {ports[endpoint["port"]] for endpoint in monitor["endpoints"]} == {15692}
    assert objects["PrometheusRule"]["spec"] == yaml.safe_load((ROOT / "deploy/monitoring/alerts.yml").read_text())


def test_alerts_can_be_disabled_and_link_to_a_hosted_runbook() -> None:
    url = "https://example.org/runbook"
    values = ["enabled=true", f"runbookUrl={url}", "disabledAlerts={WarrenmqNoBackup,WarrenmqClockSkew}"]
    rules = render(",".join(f"prometheusRule.{it}" for it in values))["PrometheusRule"]["spec"]["groups"][0]["rules"]
    links = {rule["alert"]: rule["annotations"]["runbook_url"] for rule in rules}
    assert links["WarrenmqNoQuorum"] == f"{url}#warrenmqnoquorum"
    assert not links.keys() & {"WarrenmqNoBackup", "WarrenmqClockSkew"}


def mount(pod: Any, config: dict[str, str], secret: Path, root: Path) -> str:
    """Creates a pod's volumes below `root`, and returns the prefix of a command that uses them."""
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    for entry in pod["containers"][0]["volumeMounts"]:
        volume, path = volumes.get(entry["name"], {}), root / entry["mountPath"][1:]
        path.parent.mkdir(parents=True, exist_ok=True)
        if "secret" in volume:
            path.symlink_to(secret)
        elif "configMap" in volume:
            path.mkdir()
            for item in volume["configMap"].get("items", [{"key": key, "path": key} for key in config]):
                (path / item["path"]).write_text(config[item["key"]].replace("/etc/", f"{root}/etc/"))
    return f"env -C {root} RABBITMQ_CONFIG_FILE={root}/etc/warrenmq/warrenmq.conf RABBITMQ_ERLANG_COOKIE={'c' * 32}"


def test_a_node_serves_clients_probes_and_backups_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    objects = render(
        "replicas=1,storage.diskFreeLimit=1MB,zones.tagNodes=true,"
        "config=management.path_prefix=/mq,"
        "plugins={rabbitmq_mqtt,rabbitmq_stomp,rabbitmq_web_amqp,rabbitmq_web_mqtt,rabbitmq_web_stomp},"
        "tls.secretName=a,tls.only=true,tls.verifyClients=true,tls.interNodeSecretName=b"
    )
    request = "openssl req -x509 -newkey rsa:2048 -nodes"
    run(f"{request} -subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign", directory=tmp_path)
    run(f"""{request} -subj /CN=node -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost""", directory=tmp_path)
    (tmp_path / "warrenmq").symlink_to(os.environ["WARRENMQ_BIN"])
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    config = objects["ConfigMap"]["data"]
    pod = objects["StatefulSet"]["spec"]["template"]["spec"]
    job = objects["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    node = mount(pod, config, tmp_path, tmp_path / "pod") + " POD_ZONE=a RABBITMQ_NODENAME=rabbit@mq-0.mq-nodes.test"
    variables = {it["name"]: it.get("value") for it in pod["containers"][0]["env"]}
    node += f" RABBITMQ_ENABLED_PLUGINS={variables['RABBITMQ_ENABLED_PLUGINS']}"
    run(f"{node} warrenmq check-config --strict")

    with background(f"{node} warrenmq server", tmp_path):
        wait_until("the node is ready", lambda: attempt(f"{node} warrenmq ctl check_readiness").returncode == 0)
        context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
        probe = pod["containers"][0]["readinessProbe"]["httpGet"]["path"]
        for url in ["http://localhost:15672" + probe, "https://localhost:15671", "http://localhost:15692/metrics"]:
            urlopen(url, context=context, timeout=TIMEOUT).close()
        for port in [5672, 5552, 1883, 61613, 15674, 15675, 15678]:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port))

        def connect(port: int) -> ssl.SSLSocket:
            plain = socket.create_connection(("127.0.0.1", port), TIMEOUT)
            return context.wrap_socket(plain, server_hostname="localhost")

        with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"), connect(5671) as client:
            client.recv(1)
        context.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
        for port in [5551, 8883, 61614]:
            connect(port).close()
        with connect(5671) as client:
            client.sendall(b"AMQP\0\0\x09\x01")
            assert b"RabbitMQ" in client.recv(4096)

        script = shlex.join(job["containers"][0]["command"])
        run(f"{mount(job, config, tmp_path, tmp_path / 'job')} KEEP=1 NODES=rabbit@localhost {script}")
        assert list(tmp_path.glob("job/warrenmq-*.wmqbackup"))
