"""What the tests need from this machine, and what they download before they enter the sandbox.

A suite lists its needs in NEEDS: "hosts", "kubernetes", and the names of commands.
"""

import os
import shutil
import subprocess
from pathlib import Path

from . import cgroups
from .paths import KUBERNETES, ROOT, TOOLS

KUBERNETES_PACKAGES = [f"kubernetes-{part}=1.34" for part in ("server", "node", "client")]
KUBERNETES_PACKAGES += ["coredns", "etcd"]
DEBIAN_PACKAGES = """
    systemd systemd-sysv dbus sudo procps iproute2 curl busybox-static redis-server prometheus
    containerd runc containernetworking-plugins iptables
    docker.io docker-cli docker-buildx docker-compose
"""


def what_is_missing(needs):
    """Returns why a suite can't run here, or None if it can."""
    os.environ["PATH"] = f"{KUBERNETES}:{os.environ['PATH']}:/usr/sbin:/sbin"
    commands = {"ip", "nsenter", "setpriv", "unshare", *needs} - {"hosts", "kubernetes"}
    if "hosts" in needs and not ROOT.exists():
        commands.add("debootstrap")
    if "kubernetes" in needs and not KUBERNETES.exists():
        commands.add("micromamba")
    if missing := sorted(it for it in commands if not shutil.which(it)):
        return f"install {', '.join(missing)}"

    probe = ["unshare", "--net", "--mount", "--pid", "--fork", "true"]
    if os.geteuid() != 0 or subprocess.run(probe, stderr=subprocess.DEVNULL).returncode != 0:
        return "it needs root, with permission to create namespaces"
    if "hosts" in needs:
        if "overlay" not in Path("/proc/filesystems").read_text().split():
            return "the kernel has no overlay file system"
        parents = cgroups.parents()
        if not parents or not all(os.access(it, os.W_OK) for it in parents):
            return "it can't create cgroups with the cpu, cpuset, memory and pids controllers"
    return None


def prepare(needs):
    """Downloads into TOOLS. Nothing is installed or started on this machine."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    if "hosts" in needs:
        prepare_debian()
    if "kubernetes" in needs and not KUBERNETES.exists():
        conda(KUBERNETES.parent, KUBERNETES_PACKAGES)


def conda(prefix, packages):
    """Installs packages from conda-forge, without their dependencies."""
    print(f"installing {' '.join(packages)} in {prefix}", flush=True)
    options = ["--yes", "--quiet", "--no-deps", "--channel", "conda-forge", "--prefix", prefix]
    subprocess.run(["micromamba", "create", *options, *packages], check=True)


def prepare_debian():
    packages = DEBIAN_PACKAGES.split()
    stamp = TOOLS / "root.packages"
    if stamp.exists() and stamp.read_text().split() == packages:
        return
    print(f"installing Debian 13 in {ROOT}, which takes a few minutes", flush=True)
    confined = "unshare --mount --pid --uts --ipc --fork --kill-child --mount-proc".split()
    script = Path(__file__).parent / "install-debian"
    subprocess.run([*confined, script, ROOT, *packages], check=True)
    stamp.write_text("\n".join(packages))
