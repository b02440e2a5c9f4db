"""Helpers that several test modules share."""

import contextlib
import os
import select
import signal
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import Future

# The limit for something that must happen. Only a failing test waits this long.
TIMEOUT = 30
# A lease with this TTL outlasts every wait, so its expiry cannot hide a missing release.
LONG_TTL = 600
# A TTL that a test can wait for, but that a busy machine still renews in time.
SHORT_TTL = 2


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.01)
    return result


def in_thread(function, *arguments, **options):
    """Like an executor's `submit`, but a call that hangs does not keep pytest from exiting."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def cli(*arguments, **options):
    command = [os.environ.get("LOGRAFT") or "lograft", *map(str, arguments)]
    return subprocess.check_output(command, text=True, timeout=TIMEOUT, **options)


def node_pid(endpoint):
    """The process that serves an endpoint, or None."""
    address = endpoint if "://" in endpoint else f"http://{endpoint}"
    for line in subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=", "-o", "args="]).splitlines():
        if f" --listen-client-urls {address} ".encode() in line:
            return int(line.split()[0])
    return None


@contextlib.contextmanager
def frozen(endpoint):
    pid = eventually(lambda: node_pid(endpoint))
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: b"T" in subprocess.check_output(["ps", "-o", "stat=", "-p", str(pid)]))
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def killed(endpoint):
    """Kills a node, which its cluster restarts after a few seconds."""
    os.kill(eventually(lambda: node_pid(endpoint)), signal.SIGKILL)
    yield


class Script(subprocess.Popen):
    """A Python program in a new interpreter, for behavior that affects a whole process."""

    PRELUDE = f"""
        import os, signal, sys, threading, time
        import lograft

        # Python leaves SIGINT ignored in a background job. The alarm ends a script that outlives pytest.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.alarm({4 * TIMEOUT})
        os.register_at_fork(after_in_child=lambda: signal.alarm({TIMEOUT}))
        TIMEOUT = {TIMEOUT}
        LONG_TTL = {LONG_TTL}
        SHORT_TTL = {SHORT_TTL}
        client = lograft.Client(timeout=TIMEOUT)
    """

    def __init__(self, *parts):
        source = "\n".join(map(textwrap.dedent, [self.PRELUDE, *parts]))
        super().__init__(
            # From 3.12 on, Python warns about each fork of a process with threads.
            [sys.executable, "-u", "-W", "ignore:This process:DeprecationWarning", "-c", source],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def send(self, line):
        assert self.poll() is None, self.stderr.read().decode()
        self.stdin.write(f"{line}\n".encode())

    def line(self):
        assert select.select([self.stdout], [], [], TIMEOUT)[0], "the script prints nothing"
        line = self.stdout.readline()
        assert line, self.stderr.read().decode()
        return line.decode().strip()

    def finish(self, code=0):
        """Closes stdin, expects an exit with nothing on stderr, and returns the remaining output."""
        output, errors = self.communicate(timeout=TIMEOUT)
        assert not errors, errors.decode()
        assert self.returncode == code, f"exit code {self.returncode}"
        return output.decode().strip()
