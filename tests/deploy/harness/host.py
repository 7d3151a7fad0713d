"""A machine in the sandbox."""

import os
import signal
from pathlib import Path

from . import cgroups, sandbox
from .paths import KUBERNETES, ROOT, SHARED, WORK
from .shell import sh, spawn, wait_for

# These capabilities reach past namespaces, to the clock and the kernel that all hosts share.
DROPPED = "-sys_time,-sys_module,-sys_rawio,-syslog,-wake_alarm,-audit_control,-audit_read"
CONFINE = ["env", "-i", "HOME=/root", "container=other", "PATH=/usr/sbin:/usr/bin:/opt/kubernetes"]
CONFINE += ["setpriv", "--bounding-set", DROPPED]


class Host:
    """A Debian system with its own namespaces and cgroups, at the address 10.66.0.NUMBER.

    Its root is an overlay that survives a reboot. Container engines can't stack their overlays on
    that, so /disk is an ordinary directory, which the tests see as `disk`. The host can't change
    /sys, the clock, or any sysctl outside its network.
    """

    def __init__(self, name, number):
        self.name = name
        self.address = f"10.66.0.{number}"
        self.disk = WORK / name / "disk"
        self._boot = None
        self._process = None
        sh(f"""
            mkdir -p {name}/{{upper,work,root,disk}}
            ip netns add {name}
            ip link add name {name} up master lan type veth peer eth0 netns {name}
            ip -n {name} link set lo up
            ip -n {name} link set eth0 up
            ip -n {name} address add {self.address}/24 dev eth0
            ip -n {name} route add default via {sandbox.ADDRESS}
        """, cwd=WORK)

    def write(self, path, text):
        """Creates a file on the host, whether or not it is running."""
        if self.is_running():
            self.sh(f"mkdir -p $(dirname {path}); cat >{path}", input=text)
        else:
            file = WORK / self.name / "upper" / path.lstrip("/")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def boot(self, script):
        """Boots the host with a bash script as its first process, which logs to LOGS/NAME."""
        self._boot = ("unified" if cgroups.is_unified() else "separate", "bash", "-c", script)
        self.power_on()

    def boot_systemd(self):
        """Boots the host with systemd, which supports only version 2 of cgroups."""
        self._boot = ("unified", "/sbin/init")
        self.power_on()

    def power_on(self):
        """Boots the host again, the same way as before."""
        layout, *init = self._boot
        own = [parent / self.name for parent in sandbox.own_cgroups()]

        for cgroup in own:
            # Whatever the previous boot left there would survive nowhere else.
            wait_for(f"{self.name} to be off", lambda: cgroups.remove(cgroup) or True)
            cgroups.create(cgroup)
        join = "".join(f"echo $$ >'{cgroup}/cgroup.procs'; " for cgroup in own)
        booted = WORK / self.name / "booted"
        booted.unlink(missing_ok=True)
        self._process = spawn(
            self.name,
            ["sh", "-ec", join + 'exec "$@"', "sh", "nsenter", f"--net=/run/netns/{self.name}"]
            + "unshare --mount --pid --uts --ipc --cgroup --fork --kill-child".split()
            + [Path(__file__).parent / "boot", self.name, layout, ROOT, SHARED, KUBERNETES]
            + [*CONFINE, *init],
            cwd=WORK / self.name,
            start_new_session=True,
        )
        wait_for(f"{self.name} to boot", booted.exists)

    def power_off(self):
        """Kills all of the host's processes at once. Its page cache survives, unlike a real one."""
        os.kill(self._init(), signal.SIGKILL)
        self._process.wait()

    def is_running(self):
        return self._process is not None and self._process.poll() is None

    def sh(self, script, **options):
        """Runs a bash script on the host as root, in /shared. See shell.sh."""
        prefix = ["nsenter", "--all", "--target", str(self._init()), *CONFINE]
        return sh(f"cd /shared; {script}", prefix=prefix, **options)

    def _init(self):
        return int(sh(f"pgrep --parent {self._process.pid}"))
