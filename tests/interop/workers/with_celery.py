"""Celery's side of a trial. Each worker is `celery worker` with the prefork pool and one process."""

import multiprocessing
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Reject
from kombu import Exchange, Queue

from trial import LEADER, SURVIVOR, urls

SETTINGS = {
    "defaults": {},
    "guide": {
        "worker_prefetch_multiplier": 1,
        "task_acks_late": True,
        "broker_transport_options": {"confirm_publish": True},
    },
}

# Importing Celery takes most of a worker's start, so workers are forked from a process that has done it.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(
    [
        "billiard.sharedctypes",
        "billiard.synchronize",
        "celery.app.amqp",
        "celery.apps.worker",
        "celery.backends.base",
        "celery.bin.celery",
        "celery.concurrency.prefork",
        "celery.events.receiver",
        "celery.worker.autoscale",
        "celery.worker.components",
        "celery.worker.consumer",
        "encodings.idna",
        "kombu.matcher",
        "kombu.transport.pyamqp",
        "pika",
        "urllib.request",
    ]
)


def application(node, queue, arguments, settings):
    app = Celery("workers", broker=urls(node), set_as_current=False)
    app.conf.update(
        task_queues=[Queue(queue, Exchange(queue), queue, queue_arguments=arguments)],
        task_default_queue=queue,
        # The workers of different trials must not talk to each other.
        worker_enable_remote_control=False,
        **SETTINGS[settings],
    )
    return app


def run_worker(label, directory, node, queue, arguments, settings, has_prefetch_limit):
    """The main function of a worker's process."""
    log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    app = application(node, queue, arguments, settings)
    if not has_prefetch_limit:
        app.conf.worker_prefetch_multiplier = 0
    main_process = os.getpid()

    def record(kind, job_id):
        with open(directory / "journal", "a") as journal:
            journal.write("%s %s %s\n" % (kind, job_id, label))

    def await_gate(gate):
        while gate and not (directory / ("gate." + gate)).exists():
            time.sleep(0.05)

    @signals.task_received.connect
    def on_received(request, **_):
        if request.eta:
            record("parked", request.args[0])

    @app.task(bind=True, name="work")
    def work(task, job_id, job):
        record("began", job_id)
        await_gate(job["gate"])
        if job["is_poison"]:
            # As when a container runs out of memory: the whole worker dies.
            os.kill(main_process, signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)

        failed = directory / ("failed." + job_id)
        if job["fails_once"] and not failed.exists():
            failed.touch()
            raise Reject(requeue=True) if task.acks_late else task.retry(countdown=0.01)

        if task.request.retries < job["retries"]:
            retry = task.retry(countdown=0.01, throw=False)
            record("retried", job_id)
            await_gate(job["gate_after_retry"])
            raise retry
        record("done", job_id)

    alone = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    app.worker_main(["--quiet", "worker", "--concurrency", "1", "--hostname", label, *alone])


class Worker:
    def __init__(self, trial, label, node):
        self.label = label
        self.process = PROCESSES.Process(
            target=run_worker,
            args=(
                label,
                trial.directory,
                node,
                trial.queue,
                trial.arguments,
                trial.settings,
                trial.has_prefetch_limit,
            ),
        )
        self.process.start()

    def has_ended(self):
        return not self.process.is_alive()

    def stop(self):
        """Begins a warm shutdown."""
        self.process.terminate()

    def kill(self):
        pool = []
        with suppress(FileNotFoundError, ProcessLookupError):
            pool = Path("/proc/{0}/task/{0}/children".format(self.process.pid)).read_text().split()
        self.process.kill()
        for child in pool:
            with suppress(ProcessLookupError):
                os.kill(int(child), signal.SIGKILL)
        self.process.join()

    def discard(self):
        if not self.has_ended():
            self.kill()


class Framework:
    acks_early_by_default = True
    # A worker holds a parked job itself.
    arguments_for_parking = {}
    # That of a quorum queue by default.
    delivery_limit = 20

    def declare(self, trial):
        app = application(LEADER, trial.queue, trial.arguments, "guide")
        with app.connection_for_write() as connection:
            app.amqp.queues[trial.queue](connection).declare()

    def send(self, trial, jobs):
        app = application(SURVIVOR, trial.queue, trial.arguments, "guide")
        with app.connection_for_write() as connection:
            for job in jobs:
                app.send_task(
                    "work",
                    [job.id, vars(job)],
                    headers=job.headers(),
                    countdown=3600 if job.is_parked else None,
                    connection=connection,
                )

    def start_worker(self, trial, label, node, may_crash):
        return Worker(trial, label, node)
