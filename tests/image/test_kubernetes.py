"""Our manifests against the API's schemas, and their pods played with containers."""

import re
import socket
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from engine import TOP, address, attempt, consume, docker, inside, publish, run, until, write

MANIFESTS = {
    manifest["kind"]: manifest
    for manifest in yaml.safe_load_all((TOP / "deploy/kubernetes/warren.yaml").read_text())
}
NAMESPACE = "shop"
URL = "amqp://fern:moss@%s/%%2F"


def test_the_manifests_fit_the_api():
    for manifest in yaml.safe_load_all((TOP / "deploy/kubernetes/warren.yaml").read_text()):
        kubernetes_validate.validate(manifest, "1.33", strict=True)
    misspelt = {
        **MANIFESTS["StatefulSet"],
        "spec": {**MANIFESTS["StatefulSet"]["spec"], "replica": 3},
    }
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(misspelt, "1.33", strict=True)


def volume(path, files=None):
    """A directory as `fsGroup` leaves it. Returns its absolute path."""
    path = Path(path).absolute()
    path.mkdir(parents=True, exist_ok=True)
    write({path / name: text for name, text in (files or {}).items()})
    run("chgrp", "999", path)
    path.chmod(0o2770)
    return path


def pod_options(pod, service, mounts):
    """Docker's options for a pod of a StatefulSet that runs without privileges."""
    return [
        "--hostname",
        pod,
        "--network",
        NAMESPACE,
        "--network-alias",
        ".".join([pod, service, NAMESPACE]),
        "--user",
        "999:999",
        "--read-only",
        "--cap-drop",
        "ALL",
        "--memory",
        "1g",
        *(word for mount in mounts for word in ("-v", mount)),
    ]


def is_ready(pod):
    with socket.socket() as probe:
        return probe.connect_ex((address(pod), 5672)) == 0


def replace(pod, pre_stop, start):
    """What a rolling update does to a pod."""
    docker("exec", pod, *pre_stop)
    assert not is_ready(pod)
    docker("stop", pod)
    assert docker("wait", pod) == "0\n"
    docker("rm", pod)
    start(pod)
    until(pod + " is ready", lambda: is_ready(pod))


def replicas(pod):
    return inside(pod, "rabbitmq-queues -q quorum_status jobs").count("rabbit@")


def test_the_stateful_set_rolls_and_grows():
    spec = MANIFESTS["StatefulSet"]["spec"]
    [container] = spec["template"]["spec"]["containers"]

    def start(pod):
        known = {
            "metadata.name": pod,
            "metadata.namespace": NAMESPACE,
            "cookie": "c" * 32,
            "username": "fern",
            "password": "moss",
        }
        variables = {}
        for variable in container["env"]:
            [source] = variable.get("valueFrom", {"": {}}).values()
            given = re.sub(
                r"\$\((\w+)\)", lambda found: variables[found[1]], variable.get("value", "")
            )
            variables[variable["name"]] = given or known[source.get("fieldPath") or source["key"]]
        sources = {
            "data": volume(pod),
            "configuration": volume("configuration", MANIFESTS["ConfigMap"]["data"]),
        }
        mounts = [
            "%s:%s:%s"
            % (sources[mount["name"]], mount["mountPath"], "ro" if mount.get("readOnly") else "rw")
            for mount in container["volumeMounts"]
        ]
        settings = ["--env=%s=%s" % pair for pair in variables.items()]
        docker(
            "run",
            "-d",
            "--name",
            pod,
            *pod_options(pod, spec["serviceName"], mounts),
            *settings,
            container["image"],
        )
        for probe in ("startupProbe", "livenessProbe"):
            until(
                probe + " passes",
                lambda: (
                    attempt("docker", "exec", pod, *container[probe]["exec"]["command"]).returncode
                    == 0
                ),
            )

    docker("network", "create", NAMESPACE)
    pods = ["warren-%d" % ordinal for ordinal in range(spec["replicas"])]
    for pod in pods:
        start(pod)
    until("all are ready", lambda: all(map(is_ready, pods)))
    publish(URL % address(pods[0]))
    assert replicas(pods[0]) == 3
    for pod in reversed(pods):
        replace(pod, container["lifecycle"]["preStop"]["exec"]["command"], start)
    start("warren-3")
    until("a fourth is ready", lambda: is_ready("warren-3"))
    consume(URL % address("warren-3"))
