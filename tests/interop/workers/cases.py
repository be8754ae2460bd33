"""Unmodified workers use message groups, de-duplication, delivery limits and rate limits, beside a plain queue.

    cases.py celery|spring SUBJECT [CASE...]

Each case runs as four trials at once: with the framework's defaults and with the guide's settings, each on a queue
with the feature and on a plain one. It checks what is promised for its trial, and returns a figure.
Its description says what that figure is.
"""

import importlib
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import URLS, check, equal
from trial import LEADER, SURVIVOR, VHOST, Job, Trial, api

sys.path.append(str(Path(__file__).resolve().parent.parent / "scenarios"))
from programs import node_command  # noqa: E402

CLASSIC = {"x-queue-type": "classic"}
STRICT_ORDER = {"x-message-group-by": "header:key"}
FAIR = {"x-message-group-by": "header:key", "x-message-group-concurrency": 0}
DEDUPLICATION = {"x-message-deduplication": True}
DEDUPLICATION_FOR_A_TIME = {"x-message-deduplication": True, "x-cache-ttl": 3_600_000}


def interleaved(key_count, step_count):
    """The first job of each key, then the second of each, and so on."""
    return [Job("key%d" % key, step) for step in range(step_count) for key in range(key_count)]


def until_begun(trial, job):
    trial.until("%s has begun" % job.id, lambda: job.id in trial.jobs("began"))


def crash(trial, worker):
    """Kills a trial's only worker, and waits until the queue has taken its messages back."""
    worker.kill()
    trial.until_count("consumers", 0)
    trial.until_count("messages_unacknowledged", 0)


# Strict order


def check_order(trial, cut_off=None, dead=None):
    """Returns how often a job began before its predecessor was done, or after its successor had begun.

    The worker `cut_off` has lost its connection, so it may go on with old jobs. The job `dead` is never done.
    """
    begun = set()
    done = {dead.id} if dead else set()
    wrong = []
    for event in trial.events("began", "done"):
        if event.kind == "done":
            done.add(event.job)
            continue
        key, step = event.job.split(".")
        is_early = step != "0" and Job(key, int(step) - 1).id not in done
        is_late = Job(key, int(step) + 1).id in begun
        is_excused = cut_off is not None and event.worker == cut_off.label
        if is_early or (is_late and not is_excused):
            wrong.append(event.job)
        begun.add(event.job)

    # The guide says that strict order needs late acknowledgements.
    if not trial.is_plain and not trial.acks_early:
        equal(wrong, [], "jobs out of order")
    return len(wrong)


def order_with_a_slow_job(trial):
    """jobs of 400 that four workers do during one slow job"""
    trial.declare(STRICT_ORDER, CLASSIC)
    for node in 0, 1, 2, 0:
        trial.start_worker(node)
    trial.until_count("consumers", 4)
    jobs = interleaved(40, 10)
    jobs[0].gate = "slow"
    trial.send(jobs)

    if trial.settings == "guide":
        trial.until_done([job for job in jobs if job.key != jobs[0].key])
    else:
        # The slow worker has prefetched jobs, but should hold up only about its quarter of the keys.
        trial.until("240 jobs are done", lambda: len(trial.jobs("done")) >= 240)

    # Only the figure depends on this pause.
    figure = None
    while figure != len(trial.jobs("done")):
        figure = len(trial.jobs("done"))
        time.sleep(0.5)

    trial.open_gate("slow")
    trial.until_done(jobs)
    check_order(trial)
    return figure


def order_with_retries(trial):
    """jobs of 100 out of order, if every seventh fails once"""
    trial.declare(STRICT_ORDER)
    jobs = interleaved(5, 20)
    for job in jobs[::7]:
        job.fails_once = True
    trial.send(jobs)
    for node in 0, 1:
        trial.start_worker(node)
    trial.until_done(jobs)
    equal(len(trial.jobs("done")), len(jobs), "jobs done")
    return check_order(trial)


def order_with_scaling_and_a_crash(trial):
    """jobs of 120 out of order, while two workers join, one crashes and one leaves"""
    trial.declare(STRICT_ORDER)
    jobs = interleaved(10, 12)
    interrupted = jobs[25]
    interrupted.gate = "crashed"
    for job in jobs[80:90]:
        job.gate = "leaving"
    trial.send(jobs)

    first = trial.start_worker(may_crash=True)
    until_begun(trial, interrupted)
    leaving = trial.start_worker(0)
    trial.start_worker(2)
    trial.until_count("consumers", 3)
    first.kill()
    trial.open_gate("crashed")

    gated = {job.id for job in jobs[80:90]}
    trial.until("a worker is at the gate", lambda: gated & set(trial.jobs("began")))
    leaving.stop()
    trial.open_gate("leaving")
    trial.until("the worker has left", leaving.has_ended)

    # A job that was acknowledged before it ran is lost with its worker, in any queue.
    trial.until_done([job for job in jobs if not (trial.acks_early and job is interrupted)])
    trial.until_count("messages", 0)
    return check_order(trial)


def order_with_a_killed_node(trial):
    """jobs of 120 out of order, with workers on the killed node and on another"""
    trial.declare(STRICT_ORDER)
    jobs = interleaved(10, 12)
    interrupted = jobs[25]
    interrupted.gate = "killed"
    trial.send(jobs)

    cut_off = trial.start_worker(LEADER)
    until_begun(trial, interrupted)
    trial.start_worker(SURVIVOR)
    trial.until_count("consumers", 2)
    trial.kill_leader()
    trial.open_gate("killed")
    trial.until_done(jobs)
    trial.until_count("messages", 0)
    return check_order(trial, cut_off=cut_off)


# Fair tenants


def send_flood(trial):
    """Sends 150 jobs of one tenant, and then five of another, which it returns. The first job has a gate."""
    flood = [Job("flood", step) for step in range(150)]
    flood[0].gate = "first"
    few = [Job("few", step) for step in range(5)]
    trial.send(flood + few)
    return few


def check_flood(trial, few):
    """Returns the most jobs of the flood that a worker did before one of the other tenant."""
    trial.until_done(few)
    flood_by_worker = Counter()
    waits = {}
    for event in trial.events("done"):
        if event.job.startswith("flood"):
            flood_by_worker[event.worker] += 1
        else:
            waits.setdefault(event.job, flood_by_worker[event.worker])
    longest = max(waits.values())
    check(trial.is_plain or longest <= 2 * len(few), "%d jobs of the flood came first" % longest)
    return longest


def fairness_with_a_crash_and_scaling(trial):
    """jobs of a flood of 150 that a worker does before another tenant's five, after two replace a crashed one"""
    trial.declare(FAIR, CLASSIC)
    few = send_flood(trial)
    first = trial.start_worker(may_crash=True)
    until_begun(trial, Job("flood"))
    crash(trial, first)
    trial.open_gate("first")
    for node in 0, 2:
        trial.start_worker(node)
    return check_flood(trial, few)


def fairness_with_a_killed_node(trial):
    """jobs of a flood of 150 that are done before another tenant's five"""
    trial.declare(FAIR)
    few = send_flood(trial)
    trial.start_worker()
    until_begun(trial, Job("flood"))
    trial.kill_leader()
    trial.open_gate("first")
    return check_flood(trial, few)


def check_share(trial, key):
    """Returns how many of the first 100 jobs were those of one of five tenants."""
    trial.until("100 jobs are done", lambda: len(trial.jobs("done")) >= 100)
    share = sum(job.startswith(key) for job in trial.jobs("done")[:100])
    check(15 <= share <= 25, "the tenant got %d of 100 jobs" % share)
    return share


def fairness_with_a_slow_job(trial):
    """jobs of the next 100 for one of five tenants, whose slow job occupies the other worker"""
    trial.declare(FAIR)
    # Spring's busy worker prefetches 250 of them.
    slow, *others = interleaved(5, 72)
    slow.gate = "slow"
    trial.send([slow])
    trial.start_worker()
    until_begun(trial, slow)
    trial.send(others)
    trial.start_worker()
    share = check_share(trial, slow.key)
    trial.open_gate("slow")
    return share


def fairness_with_parked_jobs(trial):
    """jobs of the next 100 for one of five tenants, four of whose jobs wait for a countdown or a delayed retry"""
    trial.declare(FAIR, trial.framework.arguments_for_parking)
    parked = [Job("key0", step, is_parked=True) for step in range(100, 104)]
    trial.send(parked + interleaved(5, 30))
    trial.start_worker()
    return check_share(trial, "key0")


def fairness_with_retries_of_a_full_key(trial):
    """jobs done, of 21 that fill their key's length limit and are each retried twice"""
    trial.declare(FAIR | {"x-message-group-max-length": 20})
    jobs = [Job("flood", step, retries=2) for step in range(20)]
    first = Job("flood", 20, retries=2, gate="full")
    trial.send([first])
    trial.start_worker()
    until_begun(trial, first)
    trial.send(jobs)
    trial.open_gate("full")
    return check_done_once(trial, [first, *jobs])


# De-duplication


def check_done_once(trial, jobs):
    """Waits until the queue is empty, and returns how many jobs were done, with repeats."""
    trial.until_done(jobs)
    # With early acknowledgements a queue is empty while a job runs, and that job may publish a retry.
    trial.until(
        "the queue is empty and no job runs",
        lambda: is_idle(trial) and trial.count("messages") == 0 and is_idle(trial),
    )
    done = trial.jobs("done")
    if not trial.is_plain:
        equal(sorted(done), sorted(job.id for job in jobs), "jobs done")
    return len(done)


def is_idle(trial):
    kinds = Counter(event.kind for event in trial.events("began", "retried", "done"))
    return kinds["began"] == kinds["retried"] + kinds["done"]


def retry_repeated_jobs(trial):
    jobs = [Job("payment", step, retries=2) for step in range(20)]
    trial.send(jobs + jobs)
    for node in 0, 1:
        trial.start_worker(node)
    return check_done_once(trial, jobs)


def deduplication_with_retries(trial):
    """jobs done, of 20 that are sent twice and retried twice"""
    trial.declare(DEDUPLICATION, CLASSIC)
    return retry_repeated_jobs(trial)


def deduplication_for_a_time_with_retries(trial):
    """jobs done, of 20 that are sent twice and retried twice"""
    trial.declare(DEDUPLICATION_FOR_A_TIME)
    return retry_repeated_jobs(trial)


def deduplication_with_a_crash_after_a_retry(trial):
    """times that a job is done, whose worker has published its retry and crashed"""
    trial.declare(DEDUPLICATION_FOR_A_TIME)
    job = Job("payment", retries=1, gate_after_retry="crashed")
    trial.send([job])
    first = trial.start_worker(may_crash=True)
    trial.until("the retry is published", lambda: trial.jobs("retried"))
    crash(trial, first)
    trial.open_gate("crashed")
    trial.start_worker()
    return check_done_once(trial, [job])


def deduplication_with_a_killed_node(trial):
    """jobs done, of 20 that are retried once, and of which 10 are sent again after the kill"""
    trial.declare(DEDUPLICATION_FOR_A_TIME)
    jobs = [Job("payment", step, retries=1) for step in range(20)]
    trial.start_worker()
    trial.send(jobs[:10])
    check_done_once(trial, jobs[:10])
    trial.kill_leader()
    trial.send(jobs)
    return check_done_once(trial, jobs)


# Poison


def declare_dead_letter_queue(trial):
    """Returns its name, and the arguments that lead to it."""
    dead = trial.queue + ".dead"
    api("PUT", "/queues/%s/%s" % (VHOST, dead), {"durable": True})
    return dead, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}


def poison(trial):
    """jobs of 59 that are done beside one that crashes its worker, in strict order"""
    # A queue without a delivery limit would never get on, so the plain one has it too.
    dead, dead_lettering = declare_dead_letter_queue(trial)
    limit = trial.framework.delivery_limit
    trial.declare(STRICT_ORDER, {"x-delivery-limit": limit, **dead_lettering})
    jobs = interleaved(20, 3)
    guilty = jobs[5]
    guilty.is_poison = True
    innocent = {job.id for job in jobs if job is not guilty}
    trial.send(jobs)

    while True:
        worker = trial.start_worker(may_crash=True)
        trial.until(
            "the worker has crashed or the queue is empty",
            lambda: worker.has_ended() or trial.count("messages") == 0,
        )
        if not worker.has_ended():
            break
        crash(trial, worker)
        check(len(trial.workers) <= limit + 1, "the poison has outlived the delivery limit")

    if trial.acks_early:
        # The acknowledgement of the poison races with the crash, and the last job may still run.
        trial.until_done([job for job in jobs if job is not guilty])
    else:
        trial.until("there is a dead letter", lambda: trial.count("messages", dead))
        equal(trial.count("messages", dead), 1, "dead letters")
        equal(trial.jobs("began").count(guilty.id), limit + 1, "attempts of the poison")
    equal(set(trial.jobs("done")), innocent, "jobs done")
    check_order(trial, dead=guilty)
    return "%d after %d crashes" % (len(innocent), len(trial.workers) - 1)


def restart_with_countdowns(trial, end_worker):
    """Each worker must get all countdown tasks, and do a job that is sent behind them."""
    dead, dead_lettering = declare_dead_letter_queue(trial)
    # The feature is the delivery limit, which a quorum queue has by default.
    trial.declare({}, dead_lettering | (CLASSIC if trial.is_plain else {}))
    # With a limit, Celery 5.7 holds no more countdown tasks than that, and 5.6 takes only a few more each second.
    trial.has_prefetch_limit = False
    trial.send([Job("later", step, is_parked=True) for step in range(1000)])

    def held_by(worker):
        return {event.job for event in trial.events("parked") if event.worker == worker.label}

    for restart in range(6):
        if restart > 0:
            end_worker(trial, trial.workers[-1])
        started = time.monotonic()
        worker = trial.start_worker(may_crash=True)
        job = Job("now", restart)
        trial.send([job])
        trial.until_done([job])
        seconds = time.monotonic() - started
        trial.until("the worker has all countdown tasks", lambda: len(held_by(worker)) == 1000)
        trial.until_count("messages", 1000)

    equal(trial.count("messages", dead), 0, "dead letters")
    return "%d (a new job waits %.0f s)" % (len(held_by(worker)), seconds)


def countdowns_with_crashes(trial):
    """countdown tasks of 1,000 that a worker has after five crashes"""
    return restart_with_countdowns(trial, crash)


def countdowns_with_orderly_restarts(trial):
    """countdown tasks of 1,000 that a worker has after five warm shutdowns"""

    def stop(trial, worker):
        worker.stop()
        trial.until("the worker has ended", worker.has_ended)

    return restart_with_countdowns(trial, stop)


# Rate limits


def rate_with_scaling_and_retries(trial):
    """most attempts in a second at 20/s, while two workers join one and every fifth job fails once"""
    rate = 20
    trial.declare({"x-delivery-rate": "%d/s" % rate})
    trial.start_worker()
    trial.until_count("consumers", 1)
    jobs = interleaved(1, 80)
    for job in jobs[::5]:
        job.fails_once = True
    samples = []
    started = time.monotonic()

    def has_done(count):
        attempts = len(trial.jobs("began"))
        seconds = time.monotonic() - started
        samples.append((seconds, attempts))
        # A slow machine only makes this bound looser. A tenth of a second's worth may leave at once.
        allowed = rate * (seconds + 0.1) + 1
        check(trial.is_plain or attempts <= allowed, "%d attempts in %.1f s" % (attempts, seconds))
        return len(trial.jobs("done")) >= count

    samples.append((0, 0))
    trial.send(jobs)
    trial.until("10 jobs are done", lambda: has_done(10))
    for node in 0, 2:
        trial.start_worker(node)
    trial.until("all jobs are done", lambda: has_done(len(jobs)))
    return max(
        round((attempts - earlier_attempts) / max(1, seconds - earlier))
        for earlier, earlier_attempts in samples
        for seconds, attempts in samples
        if seconds >= earlier
    )


def limit_each_key(trial, disturb):
    """Five tenants may have one job in an hour. `disturb` must not start their count anew, and a sixth gets its job."""
    trial.declare(FAIR | {"x-message-group-rate": "1/h"})
    jobs = interleaved(5, 4)
    trial.send(jobs)
    worker = trial.start_worker(may_crash=True)
    trial.until_done(jobs[:5])
    waiting = 0 if trial.is_plain else 15
    trial.until_count("messages", waiting)

    disturb(worker)
    newcomer = Job("newcomer")
    trial.send([newcomer])
    trial.until_done([newcomer])
    trial.until_count("messages", waiting)
    if not trial.is_plain:
        equal(trial.count("messages_ready"), waiting, "jobs that wait")
        equal(sorted(trial.jobs("done")), [job.id for job in [*jobs[:5], newcomer]], "jobs done")
    return len(trial.jobs("done"))


def key_rate_with_a_crash(trial):
    """jobs of 21 that are done for six tenants at 1/h, if two workers replace a crashed one"""

    def replace(worker):
        crash(trial, worker)
        for node in 0, 2:
            trial.start_worker(node)
        trial.until_count("consumers", 2)

    return limit_each_key(trial, replace)


def key_rate_with_a_killed_node(trial):
    """jobs of 21 that are done for six tenants at 1/h"""
    return limit_each_key(trial, lambda _: trial.kill_leader())


# The diagnosis


def complaints(trial):
    """The warnings and problems that the diagnosis has for the queue now."""
    findings = api("GET", "/warren/queues/%s/%s/findings" % (VHOST, trial.queue))
    return [row for row in findings if row["severity"] != "info"]


def diagnosis_of_healthy_and_hung_workers(trial):
    """complaints while two healthy workers do 80 jobs of a second each"""
    trial.declare({"x-queue-type": "quorum"}, CLASSIC)
    for node in 0, 2:
        trial.start_worker(node)
    trial.until_count("consumers", 2)
    jobs = [Job("healthy", step, gate=str(step)) for step in range(80)]
    for job in jobs[::7]:
        job.fails_once = True
    trial.send(jobs)

    # The pause is the jobs' work. Together they take longer than the 30 s for which the diagnosis lets any worker
    # hold a message, and a worker with a large prefetch limit holds its last one for all that time.
    heard = []
    for job in jobs:
        time.sleep(0.5)
        trial.open_gate(job.gate)
        heard += complaints(trial)
    trial.until_done(jobs)
    equal(heard, [], "complaints about healthy workers")

    later_jobs = [Job("later", step) for step in range(40)]
    later_jobs[0].gate = "hung"
    trial.send(later_jobs)
    trial.until(
        "the diagnosis advises to close the hung worker's connection",
        lambda: any("close_connection" in row["advice"] for row in complaints(trial)),
    )
    trial.open_gate("hung")
    trial.until_done(later_jobs)
    trial.until("the diagnosis has no complaint", lambda: not complaints(trial))
    return len(heard)


SUBJECTS = {
    "order": [order_with_a_slow_job, order_with_retries, order_with_scaling_and_a_crash],
    "fairness": [fairness_with_a_crash_and_scaling, fairness_with_a_slow_job],
    "parking": [fairness_with_parked_jobs, fairness_with_retries_of_a_full_key],
    "deduplication": [
        deduplication_with_retries,
        deduplication_for_a_time_with_retries,
        deduplication_with_a_crash_after_a_retry,
    ],
    "poison": [poison],
    "countdowns": [countdowns_with_crashes, countdowns_with_orderly_restarts],
    "rates": [rate_with_scaling_and_retries, key_rate_with_a_crash],
    "diagnosis": [diagnosis_of_healthy_and_hung_workers],
    "failover": [
        order_with_a_killed_node,
        fairness_with_a_killed_node,
        deduplication_with_a_killed_node,
        key_rate_with_a_killed_node,
    ],
}


class NodeKiller:
    """Kills and restarts the leader once, when each trial waits for that or has ended."""

    def __init__(self, trial_count):
        self.busy = trial_count
        self.waiting = set()
        self.has_killed = False
        self.changed = threading.Condition()

    def wait(self):
        with self.changed:
            self.waiting.add(threading.current_thread())
            self.busy -= 1
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.busy <= 0)
            if not self.has_killed:
                self.has_killed = True
                node_command("kill", LEADER)
                node_command("start", LEADER)

    def on_trial_ended(self):
        with self.changed:
            if threading.current_thread() not in self.waiting:
                self.busy -= 1
            self.changed.notify_all()


def run_trial(case, trial):
    """Returns the figure, and the reason if the trial has failed."""
    try:
        return case(trial), None
    except (SystemExit, Exception) as error:
        reason = (
            str(error).removeprefix("FAILED: ") if isinstance(error, SystemExit) else repr(error)
        )
        return "?", "FAILED: %s: %s" % (trial.queue, reason[:300])
    finally:
        trial.node_killer.on_trial_ended()
        trial.end()


def main(framework_name, subject, *chosen):
    """Runs all trials of a subject at once, because they mostly wait."""
    framework = importlib.import_module("with_" + framework_name).Framework()
    cases = [case for case in SUBJECTS[subject] if not chosen or case.__name__ in chosen]
    node_killer = NodeKiller(4 * len(cases))
    outcomes = {}
    with ThreadPoolExecutor(4 * len(cases)) as pool:
        for case in cases:
            for settings in "defaults", "guide":
                for is_plain in False, True:
                    trial = Trial(framework, case.__name__, settings, is_plain, node_killer)
                    outcomes[case, settings, is_plain] = pool.submit(run_trial, case, trial)

    for case in cases:
        print("%s: %s" % (case.__name__.replace("_", " "), case.__doc__))
        for settings in "defaults", "guide":
            figure, _ = outcomes[case, settings, False].result()
            plain_figure, _ = outcomes[case, settings, True].result()
            print("  %-9s %s; plain queue: %s" % (settings + ":", figure, plain_figure))
    failures = [outcome.result()[1] for outcome in outcomes.values() if outcome.result()[1]]
    return "\n".join(failures) or 0


if __name__ == "__main__":
    user = URLS[0].split("/")[2].partition(":")[0]
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    # Celery does not see this type. If it did, it would declare 28 queues for delays at each start.
    api("PUT", "/vhosts/" + VHOST, {"default_queue_type": "quorum"})
    api("PUT", "/permissions/%s/%s" % (VHOST, user), everything)
    try:
        sys.exit(main(*sys.argv[1:]))
    finally:
        api("DELETE", "/vhosts/" + VHOST)
