"""The namespaces in which a class of tests runs.

The sandbox has its own processes, mounts and network. That network is a bridge, `lan`, without a
route to the outside. When the tests end, the kernel kills whatever they have started.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from . import cgroups
from .paths import KUBERNETES, LOGS, SHARED, TOOLS, WORK, program
from .shell import sh, wait_for

# The sandbox's own address on `lan`.
ADDRESS = "10.66.0.254"
TIME_LIMIT = 3000


def run(name, tests):
    """Runs tests in a new sandbox, and returns whether they have passed."""
    # Not in /tmp, which may be in memory, or an overlay that can't carry another one.
    directory = tempfile.mkdtemp(prefix="run-", dir=TOOLS)
    own = [parent / f"hovercraft-test-{os.getpid()}" for parent in cgroups.parents()]
    own = [cgroup for cgroup in own if os.access(cgroup.parent, os.W_OK)]
    unshare = "unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc".split()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        for cgroup in own:
            cgroups.create(cgroup)
            cgroups.delegate(cgroup)
        return 0 == subprocess.call(
            [*unshare, sys.executable, "-B", "-u", "-m", __name__, directory, *tests],
            cwd=Path(__file__).parents[1],
            env={**os.environ, "SANDBOX_CGROUPS": ":".join(map(str, own))},
            timeout=TIME_LIMIT,
        )
    except subprocess.TimeoutExpired:
        print(f"{name} did not finish within {TIME_LIMIT} s", flush=True)
        return False
    finally:
        for cgroup in own:
            wait_for("the sandbox's processes to exit", lambda: cgroups.remove(cgroup) or True)
        shutil.rmtree(directory)


def own_cgroups():
    """Returns the sandbox's cgroup in each hierarchy. They have no processes, only children."""
    return [Path(cgroup) for cgroup in os.environ["SANDBOX_CGROUPS"].split(":")]


def enter(directory):
    sh(f"""
        mount -t tmpfs -o mode=755 tmpfs /run
        mkdir {WORK}
        mount --bind '{directory}' {WORK}
        chmod 755 {WORK}
        mkdir {SHARED} {LOGS} {WORK}/bin
        install '{program()}' {WORK}/bin/hovercraft
        ip link set lo up
        ip link add lan up address 02:00:00:00:00:fe type bridge mcast_snooping 0
        ip address add {ADDRESS}/24 dev lan
    """)
    os.chdir(WORK)
    os.environ.update(
        dict.fromkeys(["HOME", "TMPDIR", "XDG_RUNTIME_DIR"], str(WORK)),
        PATH=f"{WORK}/bin:{KUBERNETES}:{os.environ['PATH']}",
        no_proxy="*",
    )


class Report(unittest.TextTestResult):
    """Prints each test with its duration. After a failure, it prints the logs immediately."""

    def startTest(self, test):
        super().startTest(test)
        self.started = time.monotonic()
        print(test.id().rsplit(".", 1)[1].removeprefix("test_").replace("_", " "))

    def addSuccess(self, test):
        print(f"    ok, {time.monotonic() - self.started:.0f} s")

    def addSkip(self, test, reason):
        print(f"SKIPPED {test.id().removeprefix('suites.')}: {reason}")

    def addFailure(self, test, error):
        super().addFailure(test, error)
        print(sh(f"tail -v -n 15 {LOGS}/* | cut -c -300 || true"))
        if hasattr(test, "describe_state"):
            print(test.describe_state())
        print(f"FAILED: {self.failures[-1][1]}")
        if os.environ.get("HOLD"):
            hold()

    addError = addFailure

    def printErrors(self):
        pass


def hold():
    # /proc belongs to our PID namespace, so we can't tell our PID outside of it.
    namespace = os.stat("/proc/self/ns/pid").st_ino
    (WORK / "environment").write_text(sh("export -p") + f"\ncd {WORK}\n")
    print(f"Holding. Enter the sandbox with the commands below, and `touch {WORK}/done` to leave.")
    process = f"$(lsns --noheadings --output PID {namespace} | head -n 1)"
    print(f"    nsenter --all --target {process} bash")
    print(f"    . {WORK}/environment")
    wait_for("the file `done`", (WORK / "done").exists, TIME_LIMIT)


def reap_orphans():
    """Stays behind as process 1, which inherits every orphan, while a child runs the tests."""
    if tests := os.fork():
        while (exited := os.wait())[0] != tests:
            pass
        sys.exit(exited[1] != 0)


def main(directory, *names):
    os.umask(0o022)
    reap_orphans()
    tests = unittest.TestLoader().loadTestsFromNames(names)
    enter(directory)
    # A failed test leaves its cluster in an unknown state, so the rest would prove nothing.
    runner = unittest.TextTestRunner(sys.stdout, verbosity=0, failfast=True, resultclass=Report)
    sys.exit(not runner.run(tests).wasSuccessful())


if __name__ == "__main__":
    main(*sys.argv[1:])
