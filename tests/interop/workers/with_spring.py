"""Spring AMQP's side of a trial. The workers are those of Worker.java, which CLASSPATH must have."""

import subprocess

import pika

from trial import LEADER, SURVIVOR, VHOST, Event, urls


def connect(node):
    return pika.BlockingConnection(pika.URLParameters(urls(node)[0]))


class Jvm:
    """It ends with its standard input, and so with this program."""

    def __init__(self):
        quick_start = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]
        self.process = subprocess.Popen(
            ["java", *quick_start, "Worker"], stdin=subprocess.PIPE, bufsize=0
        )

    def tell(self, *words):
        self.process.stdin.write(("\t".join(map(str, words)) + "\n").encode())


class Worker:
    def __init__(self, trial, label, node, jvm, owns_jvm):
        self.trial = trial
        self.label = label
        self.jvm = jvm
        self.owns_jvm = owns_jvm
        self.is_stopping = False
        addresses = ",".join(url.split("/")[2].partition("@")[2] for url in urls(node))
        jvm.tell("start", label, trial.directory, addresses, VHOST, trial.queue, trial.settings)

    def has_ended(self):
        has_stopped = Event("stopped", "-", self.label) in self.trial.events("stopped")
        return has_stopped or self.jvm.process.poll() is not None

    def stop(self):
        """Begins to stop the container, and to close its connection."""
        self.is_stopping = True
        self.jvm.tell("stop", self.label)

    def kill(self):
        assert self.owns_jvm, "only a worker that was started with may_crash can be killed"
        self.jvm.process.kill()
        self.jvm.process.wait()

    def discard(self):
        if self.owns_jvm:
            self.kill()
        elif not self.is_stopping:
            self.stop()


class Framework:
    acks_early_by_default = False
    arguments_for_parking = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
    # Each crash costs the start of a JVM.
    delivery_limit = 4

    def __init__(self):
        self.shared_jvm = Jvm()

    def declare(self, trial):
        with connect(LEADER) as connection:
            connection.channel().queue_declare(trial.queue, durable=True, arguments=trial.arguments)

    def send(self, trial, jobs):
        with connect(SURVIVOR) as connection:
            channel = connection.channel()
            channel.tx_select()
            for job in jobs:
                fields = {field: value for field, value in vars(job).items() if value}
                properties = pika.BasicProperties(delivery_mode=2, headers=fields | job.headers())
                channel.basic_publish("", trial.queue, job.id, properties)
            channel.tx_commit()

    def start_worker(self, trial, label, node, may_crash):
        jvm = Jvm() if may_crash else self.shared_jvm
        return Worker(trial, label, node, jvm, owns_jvm=may_crash)
