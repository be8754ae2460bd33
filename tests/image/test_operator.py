"""RabbitMQ's cluster operator runs our image on a real Kubernetes, which kubernetes.sh starts."""

import itertools
import json
import subprocess
from base64 import b64decode

import pika
import pytest
from engine import CACHE, PATIENCE, TOP, WORK, attempt, connect, get, run, until, write

HOME = WORK / "kubernetes"
KUBECTL = (
    CACHE / "kubernetes/bin/kubectl",
    "--kubeconfig",
    HOME / "kubeconfig",
    "--cache-dir",
    HOME / "cache",
)
MESSAGES = 100
NAMES = ("mq%d" % number for number in itertools.count())


def kubectl(*arguments):
    return run(*KUBECTL, *arguments)


def field(resource, path):
    """The field as text. It is empty if the field or the resource is missing."""
    return kubectl("get", resource, "--ignore-not-found", "--output", "jsonpath={%s}" % path)


def condition(resource, name):
    return field(resource, ".status.conditions[?(@.type=='%s')].status" % name) == "True"


def create(version, kind, name, spec):
    write(
        {
            "manifest.json": {
                "apiVersion": version,
                "kind": kind,
                "metadata": {"name": name},
                "spec": spec,
            }
        }
    )
    kubectl("create", "--filename", "manifest.json")


@pytest.fixture(scope="module")
def kubernetes():
    HOME.mkdir()
    with open(HOME / "start.log", "w") as log:
        line = [
            "unshare",
            "--pid",
            "--mount-proc",
            "--kill-child",
            TOP / "tests/image/kubernetes.sh",
        ]
        process = subprocess.Popen(line, cwd=HOME, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def has_started():
        assert process.poll() is None, run("tail", *HOME.glob("*.log"))
        return (HOME / "operator.log").exists() and attempt(
            *KUBECTL, "wait", "node/node", "--for", "condition=Ready"
        ).returncode == 0

    def remove_cgroups():
        """The pods' cgroups outlive the namespaces, and can only be removed once they are empty."""
        return (
            attempt(
                "find", "/sys/fs/cgroup", "-type", "d", "-path", "*/k8s.io*", "-delete"
            ).returncode
            == 0
        )

    try:
        until("Kubernetes has started", has_started)
        yield
    finally:
        process.kill()
        process.wait()
        until("the pods have ended", remove_cgroups)


class Cluster:
    """A RabbitmqCluster with volumes for three pods. Pods are known by their ordinals."""

    def __init__(self, name):
        self.name, self.resource = name, "rabbitmqcluster/" + name
        for ordinal in range(3):
            volume = self.volume(ordinal)
            (HOME / volume).mkdir()
            create(
                "v1",
                "PersistentVolume",
                volume,
                {
                    "capacity": {"storage": "10Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "local": {"path": str(HOME / volume)},
                    "claimRef": {"namespace": "default", "name": volume},
                    "nodeAffinity": {
                        "required": {
                            "nodeSelectorTerms": [
                                {"matchExpressions": [{"key": volume, "operator": "Exists"}]}
                            ]
                        }
                    },
                },
            )
            self.allow(ordinal, True)

    def pod(self, ordinal):
        return "pod/%s-server-%d" % (self.name, ordinal)

    def volume(self, ordinal):
        return "persistence-%s-server-%d" % (self.name, ordinal)

    def allow(self, ordinal, is_allowed):
        """A new pod is only scheduled while the node has the label that its volume asks for."""
        kubectl("label", "node/node", self.volume(ordinal) + ("=" if is_allowed else "-"))

    def create(self, replicas):
        # By default, each pod asks for a whole processor, and sleeps for 30 s so that its name resolves.
        resources = {"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}}
        spec = {
            "image": "warren:4-management",
            "replicas": replicas,
            "delayStartSeconds": 0,
            "resources": resources,
        }
        create("rabbitmq.com/v1beta1", "RabbitmqCluster", self.name, spec)

    def change(self, spec):
        kubectl("patch", self.resource, "--type", "merge", "--patch", json.dumps({"spec": spec}))

    def await_ready(self, *ordinals):
        for pod in map(self.pod, ordinals):
            until(pod + " is ready", lambda: condition(pod, "Ready"))
            assert field(pod, ".status.containerStatuses[0].restartCount") == "0"

    def await_operator(self):
        """Waits until the operator's commands in the pods, and its health checks over HTTP, have succeeded."""
        for name in ("AllReplicasReady", "ReconcileSuccess"):
            until(name + " is true", lambda: condition(self.resource, name))
        until(
            "the operator finds every node healthy",
            lambda: field(self.resource, ".status.quorumStatus") == "ok",
        )

    def attempt(self, ordinal, *command):
        return attempt(
            *KUBECTL, "exec", self.pod(ordinal), "--container", "rabbitmq", "--", *command
        )

    def voters(self, ordinal):
        status = self.attempt(ordinal, "rabbitmq-queues", "-q", "quorum_status", "jobs").stdout
        return status.split().count("voter")

    def probes(self, ordinal):
        """Whether the pod passes its startup probe, and the HTTP check that does the same."""
        command = json.loads(
            field(self.pod(ordinal), ".spec.containers[0].startupProbe.exec.command")
        )
        url = "http://%s:15672/api/health/checks/reached-target-cluster-size" % self.address(
            ordinal
        )
        return self.attempt(ordinal, *command).returncode == 0, get(url, ":") is not None

    def address(self, ordinal):
        return field(self.pod(ordinal), ".status.podIP")

    def url(self, ordinal):
        login = [
            b64decode(field("secret/%s-default-user" % self.name, ".data." + key)).decode()
            for key in ("username", "password")
        ]
        return "amqp://%s:%s@%s/%%2F" % (*login, self.address(ordinal))


@pytest.fixture
def cluster(kubernetes, request):
    failures = request.session.testsfailed
    cluster = Cluster(next(NAMES))
    yield cluster
    if request.session.testsfailed > failures:
        print(kubectl("get", "pods"), kubectl("events", "--types", "Warning"))
        print(attempt("grep", '"level":"error"', HOME / "operator.log").stdout)
        for pod in map(cluster.pod, range(3)):
            print("The log of", pod, attempt(*KUBECTL, "logs", "--tail", "25", pod).stdout)
    kubectl("delete", cluster.resource, "--wait=false")


def publish_all(url):
    with connect(url) as connection:
        channel = connection.channel()
        channel.queue_declare("jobs", durable=True)
        channel.confirm_delivery()
        for number in range(MESSAGES):
            channel.basic_publish("", "jobs", str(number), pika.BasicProperties(delivery_mode=2))


def consume_all(url):
    with connect(url) as connection:
        channel = connection.channel()
        for number, (method, _, body) in zip(
            range(MESSAGES), channel.consume("jobs", inactivity_timeout=PATIENCE)
        ):
            assert body == b"%d" % number
            channel.basic_ack(method.delivery_tag)


def test_one_pod_grows_to_three_and_one_restarts_while_another_is_down(cluster):
    cluster.create(replicas=1)
    cluster.await_ready(0)
    cluster.await_operator()
    publish_all(cluster.url(0))

    cluster.change({"replicas": 3})
    cluster.await_ready(1, 2)
    until("the queue has three replicas", lambda: cluster.voters(0) == 3)

    # The pod that began the cluster, and that alone received the messages, stays down.
    cluster.allow(0, False)
    kubectl("delete", cluster.pod(0))
    # The hook before the stop would wait for a week, because the majority needs this pod.
    kubectl("delete", cluster.pod(1), "--grace-period", "1")
    cluster.await_ready(1, 2)
    assert field(cluster.pod(0), ".status.phase") == "Pending"
    assert cluster.probes(1) == (True, True)
    consume_all(cluster.url(1))

    # It comes back without its data, and must not begin another cluster.
    publish_all(cluster.url(2))
    run("find", HOME / cluster.volume(0), "-mindepth", "1", "-delete")
    cluster.allow(0, True)
    cluster.await_ready(0)
    consume_all(cluster.url(0))


def test_three_pods_start_together_and_roll(cluster):
    cluster.allow(2, False)
    cluster.create(replicas=3)
    for ordinal in (0, 1):
        until(
            "two nodes have joined",
            lambda: (
                cluster.attempt(ordinal, "rabbitmqctl", "await_online_nodes", "2").returncode == 0
            ),
        )
        assert cluster.probes(ordinal) == (False, False)
    cluster.allow(2, True)
    cluster.await_ready(0, 1, 2)
    cluster.await_operator()
    publish_all(cluster.url(1))
    assert cluster.voters(0) == 3

    # The operator sets plugins in the running pods, but replaces the pods for a new setting. Then it rebalances the queues.
    before = [field(cluster.pod(ordinal), ".metadata.uid") for ordinal in range(3)]
    cluster.change(
        {
            "rabbitmq": {
                "additionalPlugins": ["rabbitmq_shovel"],
                "additionalConfig": "heartbeat = 30",
            }
        }
    )
    for ordinal in (2, 1, 0):
        until(
            "the pod is replaced",
            lambda: field(cluster.pod(ordinal), ".metadata.uid") != before[ordinal],
        )
        cluster.await_ready(ordinal)
    for line in ("successfully set plugins", "successfully rebalanced queues"):
        until("the operator logs: " + line, lambda: line in (HOME / "operator.log").read_text())
    cluster.await_operator()
    assert cluster.name not in kubectl(
        "get", "events", "--field-selector", "reason=FailedPreStopHook"
    )
    consume_all(cluster.url(0))
