"""Container images, built by a real Docker engine.

The sandbox can't pull images, so the bases are made from the hosts' Debian system, under the names
that the shipped files use.
"""

import hashlib
import os
import shutil
from pathlib import Path

from .host import Host
from .paths import ROOT, SHARED, SOURCE, TOOLS, program
from .shell import sh, wait_for

BASE = "rust:1-bookworm"
IMAGES = "hovercraft:0.1.0 hovercraft:0.1.1 hovercraft-redis:0.1.0 busybox:1.37.0 pause:1"
CACHE = TOOLS / "images"
CACHED_ARCHIVES = 3

# No build needs these large parts of the hosts' system.
UNUSED = """
    usr/*bin/docker* usr/libexec/docker usr/bin/containerd* usr/bin/ctr usr/*bin/runc usr/lib/cni
    usr/bin/prom* usr/share/doc usr/share/man var/cache/apt/* var/lib/apt/lists/*
"""


def archive():
    """Returns a file in SHARED with IMAGES, as `docker save` writes it. Call this in the sandbox.

    Ours come from the shipped Dockerfile and the binary under test. 0.1.1 is another name for
    0.1.0, to update to. Later runs reuse the file until one of its inputs changes.
    """
    shared = SHARED / "images.tar"
    cached = CACHE / f"{hash_of_inputs()}.tar"
    if cached.exists():
        shutil.copy(cached, shared)
    else:
        build(shared.name)
        store(shared, cached)
    return shared


def start_docker(host):
    """Boots a host with a Docker engine, which has its default network settings."""
    # By default, Docker asks for more file descriptors than the sandbox may have.
    host.boot("dockerd --data-root /disk/docker --default-ulimit nofile=4096 & wait")
    wait_for("Docker", lambda: host.sh("docker info"))


def import_bases(host):
    """Gives a host's Docker engine BASE, without a Rust toolchain, and `busybox`."""
    exclude = " ".join(f"--exclude='./{it}'" for it in UNUSED.split())
    sh(f"tar -cf {host.disk}/base.tar -C '{ROOT}' {exclude} .")
    host.sh(f"""
        cd /disk
        docker import -c 'ENV PATH=/usr/sbin:/usr/bin' base.tar {BASE}
        rm base.tar
        install -D -t busybox/bin /usr/bin/busybox
        install -d -m 1777 busybox/tmp
        chroot busybox /bin/busybox --install -s /bin
        tar -c -C busybox . | docker import -c 'ENV PATH=/bin' -c 'CMD ["sh"]' - busybox:1.37.0
    """)


def build(name):
    host = Host("builder", 250)
    start_docker(host)
    import_bases(host)
    shutil.copytree(SOURCE / "deploy/container", host.disk / "source/deploy/container")
    sh(f"install -D --strip '{program()}' {host.disk}/prebuilt/hovercraft")
    host.sh(f"""
        cd /disk/source
        build() {{
            docker build -f deploy/container/Dockerfile --build-context prebuilt=../prebuilt "$@" .
        }}
        build -t hovercraft:0.1.0 -t hovercraft:0.1.1
        build -t hovercraft-redis:0.1.0 --build-arg REDIS=yes
        # Kubernetes keeps a pod's namespaces open with a container that does nothing.
        tar -c -C ../busybox . | docker import -c 'ENTRYPOINT ["/bin/sleep", "9999999"]' - pause:1
        docker save -o /shared/{name} {IMAGES}
        chmod 644 /shared/{name}
    """, timeout=900)
    host.power_off()


def hash_of_inputs():
    inputs = [program(), Path(__file__), TOOLS / "root.packages"]
    inputs += sorted((SOURCE / "deploy/container").iterdir())
    return hashlib.sha256(b"".join(it.read_bytes() for it in inputs)).hexdigest()[:16]


def store(file, cached):
    CACHE.mkdir(exist_ok=True)
    # Another run must never see half a file.
    partial = cached.with_suffix(f".{os.urandom(4).hex()}")
    shutil.copy(file, partial)
    partial.rename(cached)
    for old in sorted(CACHE.glob("*.tar"), key=os.path.getmtime)[:-CACHED_ARCHIVES]:
        old.unlink(missing_ok=True)
