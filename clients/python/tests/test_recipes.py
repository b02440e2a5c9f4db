"""The guide's job queue and rate limit, with shorter TTLs."""

import math
import re
import signal
import time

import pytest
from support import SHORT_TTL, TIMEOUT, eventually, in_thread
from test_guide import RECIPES

import lograft

# Prints each job, and finishes it once it gets a line on stdin.
WORKER = """
    def run(job):
        print(job)
        return input()

    try:
        while client.count("queue/"):
            work(run)
            time.sleep(0.05)
    except lograft.LockLostError:
        print("lost")
"""


def recipe(function, ttl):
    """Returns the source that defines a function, without the demonstration after it."""
    blocks = re.findall(r"```python\n(.*?)```", RECIPES.read_text(encoding="utf-8"), re.DOTALL)
    [source] = [block for block in blocks if f"def {function}(" in block]
    source, ttls = re.subn(r"ttl=\d+", f"ttl={ttl}", source.split("\nclient.set(")[0])
    assert ttls == 1
    return source


@pytest.fixture
def start_worker(script):
    return lambda: script(recipe("work", SHORT_TTL), WORKER)


def results(client):
    return {entry.key: entry.text for entry in client.list("done/")}


def test_the_job_of_a_killed_worker_is_finished_by_another(other, start_worker):
    other.set("queue/1", "first")
    other.set("queue/2", "second")
    killed = start_worker()
    assert killed.line() == "first"
    survivor = start_worker()
    assert survivor.line() == "second"

    killed.kill()
    survivor.send("2 is done")
    assert survivor.line() == "first"
    survivor.send("1 is done")
    assert survivor.finish() == ""
    assert results(other) == {"done/queue/1": "1 is done", "done/queue/2": "2 is done"}
    assert other.list("queue/") == other.list("claims/") == []


def test_a_paused_worker_cannot_overwrite_the_result_of_its_successor(other, start_worker):
    other.set("queue/1", "job")
    paused = start_worker()
    assert paused.line() == "job"
    paused.send_signal(signal.SIGSTOP)
    successor = start_worker()
    assert successor.line() == "job"
    successor.send("in time")
    successor.finish()

    paused.send_signal(signal.SIGCONT)
    paused.send("late")
    assert paused.line() == "lost"
    assert results(other) == {"done/queue/1": "in time"}


def rate_limit(client, ttl):
    """Returns a function that says whether the recipe admits a request."""
    names = {"lograft": lograft, "client": client}
    exec(recipe("admit", ttl), names)

    def is_admitted():
        try:
            names["admit"]("ann")
        except names["TooManyRequests"]:
            return False
        return True

    return is_admitted


def test_concurrent_requests_share_the_limit(other):
    is_admitted = rate_limit(other, ttl=10 * TIMEOUT)
    callers = [in_thread(lambda: sum(is_admitted() for _ in range(40))) for _ in range(4)]
    assert sum(caller.result(TIMEOUT) for caller in callers) == 100


def test_requests_do_not_postpone_the_end_of_the_window(other):
    is_admitted = rate_limit(other, ttl=SHORT_TTL)
    assert is_admitted()
    first = other.get("requests/ann")

    def is_in_a_new_window():
        assert is_admitted()
        time.sleep(SHORT_TTL / 10)
        counter = other.get("requests/ann")
        return counter and counter.create_revision > first.create_revision

    eventually(is_in_a_new_window)
    eventually(lambda: other.get("requests/ann") is None)


def test_a_counter_that_expires_during_an_update_expires_again(other):
    class SlowClient:
        """Lets the counter expire between the read and the write."""

        def update(self, key, count, ttl):
            def count_slowly(old):
                eventually(lambda: other.get(key) is None)
                return count(old)

            other.update(key, count_slowly, ttl=ttl)

    other.set("requests/ann", "50", ttl=SHORT_TTL)
    assert rate_limit(SlowClient(), ttl=SHORT_TTL)()
    assert other.get("requests/ann").text == "1"
    assert other.ttl("requests/ann") != math.inf
    eventually(lambda: other.get("requests/ann") is None)
