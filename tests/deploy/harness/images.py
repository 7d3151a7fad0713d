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
IMAGES = "hovercraft:0.2.0 hovercraft:0.2.1 hovercraft-redis:0.2.0 busybox:1.37.0 pause:1"
CACHE = TOOLS / "images"
CACHED_ARCHIVES = 3

# No build needs these large parts of the hosts' system.
UNUSED = """
    usr/*bin/docker* usr/libexec/docker usr/bin/containerd* usr/bin/ctr usr/*bin/runc usr/lib/cni
    usr/bin/prom* usr/share/man var/cache/apt/* var/lib/apt/lists/*
"""


def archive():
    """Returns a file in SHARED with IMAGES, as `docker save` writes it. Call this in the sandbox.

    Ours come from the shipped Dockerfile and the binary under test. 0.2.1 is another name for
    0.2.0, to update to. Later runs reuse the file until one of its inputs changes.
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


def import_base(host):
    """Gives a host's Docker engine BASE, without a Rust toolchain."""
    exclude = " ".join(f"--exclude='./{it}'" for it in UNUSED.split())
    sh(f"tar -cf {host.disk}/base.tar -C '{ROOT}' {exclude} .")
    host.sh(f"docker import -c 'ENV PATH=/usr/sbin:/usr/bin' /disk/base.tar {BASE}")
    (host.disk / "base.tar").unlink()


def import_helpers(host):
    """Gives it `busybox`, and `pause`, with which Kubernetes keeps a pod's namespaces open."""
    host.sh("""
        install -D -t /disk/busybox/bin /usr/bin/busybox
        cd /disk/busybox
        install -d -m 1777 tmp
        chroot . /bin/busybox --install -s /bin
        tar -c . | docker import -c 'ENV PATH=/bin' -c 'CMD ["sh"]' - busybox:1.37.0
        tar -c . | docker import -c 'ENTRYPOINT ["/bin/sleep", "9999999"]' - pause:1
    """)


def build(name):
    host = Host("builder", 250)
    start_docker(host)
    import_base(host)
    import_helpers(host)
    shutil.copytree(SOURCE / "deploy/container", host.disk / "source/deploy/container")
    sh(f"install -D --strip '{program()}' {host.disk}/prebuilt/hovercraft")
    host.sh(f"""
        cd /disk/source
        build() {{
            docker build -f deploy/container/Dockerfile --build-context prebuilt=../prebuilt "$@" .
        }}
        build -t hovercraft:0.2.0 -t hovercraft:0.2.1
        build -t hovercraft-redis:0.2.0 --build-arg REDIS=yes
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
