"""Running commands, and waiting for their effects."""

import subprocess
import time

from .paths import LOGS


class CommandFailed(AssertionError):
    """A command exited with an error. `output` is what it printed."""

    def __init__(self, script, status, output):
        super().__init__(f"`{script}` exited with {status}:\n{output}")
        self.output = output


def sh(script, *, prefix=(), timeout=300, **options):
    """Runs a bash script, and returns its standard output without surrounding white space.

    Raises CommandFailed as soon as a command fails. `prefix` is a wrapper such as `nsenter`, and
    `options` are those of subprocess.run.
    """
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    command = [*prefix, "bash", "-euo", "pipefail", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, **options)
    if done.returncode != 0:
        raise CommandFailed(script, done.returncode, done.stdout + done.stderr)
    return done.stdout.strip()


def spawn(name, command, **options):
    """Starts a process that logs to LOGS/name. It runs until the sandbox ends, at most."""
    with open(LOGS / name, "ab") as log:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, **options
        )


def wait_for(what, probe, timeout=180):
    """Calls `probe` until it returns something true, and returns that.

    A failed command or connection counts as false. The timeout only keeps a broken test from
    hanging, so make it generous.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := probe():
                return last
        except (CommandFailed, OSError) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {timeout} s for {what}; last result: {last}")
        time.sleep(0.5)
