#!/usr/bin/env python3
"""Fair tenants with Celery: one customer queues 1,000 jobs, and another one's five do not wait behind them.

AMQP_URLS names the nodes, separated by commas. The default is the first node of deploy/cluster.sh.
"""

import os
import sys
import threading
import time

from celery import Celery
from celery.contrib.testing.worker import start_worker
from kombu import Queue

QUEUE = Queue(
    "example.uploads",
    queue_arguments={
        "x-message-group-by": "header:tenant",
        "x-message-group-concurrency": 0,  # no limit: a tenant that is alone gets all workers
        # If a worker's node freezes, its jobs go to other workers after 5 s, and not after a minute.
        # The price: a worker that is only cut off may still be at work on a job that another one gets.
        "x-consumer-disconnected-timeout": 5_000,
    },
)

app = Celery(
    "uploads", broker=os.environ.get("AMQP_URLS", "amqp://guest:guest@127.0.0.1:5672//").split(",")
)
app.conf.update(
    task_queues=[QUEUE],
    task_default_queue=QUEUE.name,
    # The queue can only choose among the jobs that it still has, so the worker takes no more than it can start.
    worker_prefetch_multiplier=1,
    task_acks_late=True,
    broker_transport_options={"confirm_publish": True},
)

done, small_is_done = [], threading.Event()


@app.task
def resize(tenant):
    time.sleep(0.01)  # the job takes a while
    done.append(tenant)
    if done.count("small") == 5:
        small_is_done.set()


for tenant, jobs in ("large", 1000), ("small", 5):
    print(f"Tenant '{tenant}' queues {jobs} jobs")
    for _ in range(jobs):
        resize.apply_async([tenant], headers={"tenant": tenant})

try:
    # In production, the worker is a process of its own: celery -A ... worker
    with start_worker(app, perform_ping_check=False):
        small_is_done.wait(60)
finally:
    with app.connection() as connection:
        QUEUE(connection).delete()

places = [place for place, tenant in enumerate(done, 1) if tenant == "small"]
print(f"The jobs of 'small' were done in places {places}")
sys.exit(len(places) < 5 or places[-1] > 20)
