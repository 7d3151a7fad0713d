"""The sandbox's cgroups, under version 1, version 2, or both at once."""

from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")
# A kubelet refuses to start without these.
CONTROLLERS = {"cpu", "cpuset", "memory", "pids"}


def is_unified():
    """Returns whether this machine has only version 2."""
    return (MOUNT / "cgroup.controllers").exists()


def parents():
    """Returns the cgroups under which a sandbox creates its own, one for each hierarchy.

    They are this process's, so that its limits still apply. But in version 2, a cgroup with
    processes can't pass controllers on, so there we take the closest ancestor that does.
    """
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        hierarchy = "" if is_unified() else controllers.removeprefix("name=") or "unified"
        found.append(MOUNT / hierarchy / path.lstrip("/"))
    if not is_unified():
        return [cgroup for cgroup in found if cgroup.is_dir()]

    ancestors = [it for it in [found[-1], *found[-1].parents] if it.is_relative_to(MOUNT)]
    return [it for it in ancestors if CONTROLLERS <= delegated_by(it)][:1]


def delegated_by(cgroup):
    return set((cgroup / "cgroup.subtree_control").read_text().split())


def create(cgroup):
    cgroup.mkdir(exist_ok=True)
    # In version 1, a new cpuset is empty and accepts no process.
    for name in "cpuset.cpus", "cpuset.mems":
        if not is_unified() and (cgroup / name).exists():
            (cgroup / name).write_text((cgroup.parent / name).read_text())


def delegate(cgroup):
    """Lets the children of a cgroup without processes use the controllers."""
    if is_unified():
        (cgroup / "cgroup.subtree_control").write_text(" ".join(f"+{it}" for it in CONTROLLERS))


def remove(cgroup):
    """Removes a cgroup with its descendants. Raises OSError while any of them has a process."""
    if cgroup.exists():
        for child in filter(Path.is_dir, list(cgroup.iterdir())):
            remove(child)
        cgroup.rmdir()
