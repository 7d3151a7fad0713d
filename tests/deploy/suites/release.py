"""The release workflow's steps that need Docker. deploy/release/rehearse runs this suite.

As in the workflow, each architecture has its own machine, and another one publishes, here to a
registry on its loopback address. RELEASE_FILES names the directory that deploy/release/pack wrote.
"""

import json
import os
import shutil
import tempfile
import tomllib
import unittest
from pathlib import Path

from harness import images
from harness.host import Host
from harness.paths import SHARED, SOURCE, TOOLS
from harness.shell import CommandFailed, sh, wait_for

NEEDS = ["hosts", "debootstrap", "apt-get"]

CACHE = TOOLS / "release"
VERSION = tomllib.loads((SOURCE / "Cargo.toml").read_text())["workspace"]["package"]["version"]
FILES = os.environ.get("RELEASE_FILES")
PACKAGES = sorted(Path(FILES).glob("*.deb")) if FILES else []
ARCHITECTURES = [package.stem.rsplit("_", 1)[1] for package in PACKAGES]
REGISTRY = "127.0.0.1:5000"

# For each architecture, qemu's name for it and its number in an ELF header.
MACHINES = {"amd64": ("x86_64", r"\x3e\x00"), "arm64": ("aarch64", r"\xb7\x00")}


def prepare():
    if not ARCHITECTURES:
        return
    CACHE.mkdir(exist_ok=True)
    extract("docker-registry", "docker-registry")
    for architecture in ARCHITECTURES:
        if is_foreign(architecture):
            extract("qemu-user-static", emulator(architecture).name)
        download_debian(architecture)


def is_foreign(architecture):
    return MACHINES[architecture][0] != os.uname().machine


def emulator(architecture):
    return CACHE / f"qemu-{MACHINES[architecture][0]}-static"


def extract(package, command):
    """Takes one command from a package. Installing it would start a server or register handlers."""
    if not (CACHE / command).exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            sh(f"""
                apt-get download {package}
                dpkg-deb --extract *.deb .
                mv usr/bin/{command} ..
            """, cwd=scratch)


def download_debian(architecture):
    """Downloads Debian 12 with Redis, but runs none of it. `import_debian` finishes the job."""
    if not (CACHE / f"unconfigured-{architecture}.tar").exists():
        print(f"downloading Debian 12 for {architecture}", flush=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            sh(f"""
                debootstrap --foreign --arch {architecture} --variant minbase \
                    --include redis-server bookworm root
                # An engine in a user namespace can't create devices.
                tar -cf root.tar --exclude './dev/*' -C root .
                mv root.tar ../unconfigured-{architecture}.tar
            """, cwd=scratch, timeout=1800)


def import_debian(host, architecture):
    """Gives a Docker engine Debian 12, under the names of the images that the steps would pull."""
    load = f"docker import --platform linux/{architecture}"
    load += " --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin'"
    cached = CACHE / f"debian-{architecture}.tar"
    if not cached.exists():
        shutil.copy(CACHE / f"unconfigured-{architecture}.tar", host.disk / "debian.tar")
        host.sh(f"""
            {load} /disk/debian.tar unconfigured
            # Unless it believes that it's in LXC, debootstrap insists on creating a device.
            docker run --name debian --network none --env container=lxc unconfigured sh -c \
                '/debootstrap/debootstrap --second-stage && apt-get clean'
            docker export --output /disk/debian.tar debian
        """, timeout=1800)
        shutil.copy(host.disk / "debian.tar", cached.with_suffix(".partial"))
        cached.with_suffix(".partial").rename(cached)
    shutil.copy(cached, host.disk / "debian.tar")
    host.sh(f"{load} /disk/debian.tar debian:12; docker tag debian:12 {images.BASE}")


def start_emulated_docker(host, architecture):
    """Boots a host with a Docker engine whose containers can run another architecture.

    Emulators are normally registered for the whole machine. Since Linux 6.7, a user namespace can
    have its own, so the engine runs in one. On older kernels, the mount fails.
    """
    shutil.copy(emulator(architecture), host.disk / "qemu")
    # The handler matches the machine at offset 18 of the header. Its flags are P, to keep argv[0],
    # and F, to open the emulator now, because containers don't have it.
    handler = f":qemu:M:18:{MACHINES[architecture][1]}::/disk/qemu:PF"
    host.write("/engine", f"""
        mount -t binfmt_misc binfmt_misc /run/binfmt
        echo '{handler}' >/run/binfmt/register
        exec dockerd --data-root /disk/docker --default-ulimit nofile=4096
    """)
    # In a user namespace, containers can mount /proc only if one with nothing hidden is in sight.
    # If all ids were mapped, Docker wouldn't notice the namespace, and its overlays would fail.
    host.boot("""
        mkdir /run/binfmt /run/proc
        mount -t proc proc /run/proc
        unshare --map-users 0:0:65536 --map-groups 0:0:65536 --mount --net bash -e /engine & wait
    """)
    wait_for("Docker", lambda: host.sh("docker info"))


def copy_source(directory):
    """Copies the part of the repository that the steps read."""
    shutil.copytree(SOURCE / "deploy", directory / "deploy")
    for name in "Cargo.toml", "CHANGELOG.md":
        shutil.copy(SOURCE / name, directory)


class Tags(unittest.TestCase):
    def verify(self, tag, heading):
        source = Path(tempfile.mkdtemp())
        copy_source(source)
        (source / "CHANGELOG.md").write_text(f"# Changelog\n\n{heading}\n\n## 0.0.1 - 2020-01-01\n")
        sh(f"deploy/release/verify {tag}", cwd=source)

    def test_the_tag_of_a_dated_version_is_accepted(self):
        self.verify(f"v{VERSION}", f"## {VERSION} - 2030-01-31")

    def test_the_tag_of_another_version_is_refused(self):
        with self.assertRaisesRegex(CommandFailed, f"Cargo.toml has version {VERSION}"):
            self.verify(f"v{VERSION}1", f"## {VERSION} - 2030-01-31")

    def test_a_version_without_a_date_is_refused(self):
        for heading in f"## {VERSION} - not published yet", "## Unreleased":
            with self.assertRaisesRegex(CommandFailed, "YYYY-MM-DD"):
                self.verify(f"v{VERSION}", heading)


@unittest.skipUnless(ARCHITECTURES, "deploy/release/rehearse runs it")
class Workflow(unittest.TestCase):
    def test_the_published_images_are_those_that_passed_the_smoke_test(self):
        copy_source(SHARED / "source")
        shutil.copytree(FILES, SHARED / "files")
        tested = {}
        for number, architecture in enumerate(ARCHITECTURES, 1):
            tested[architecture] = self.build_and_test(Host(architecture, number), architecture)

        publisher = Host("publisher", 100)
        images.start_docker(publisher)
        self.start_registry(publisher)
        publisher.sh(f"source/deploy/release/push files {REGISTRY}/Owner", timeout=900)

        publisher.sh("docker system prune --all --force")
        for architecture, ids in tested.items():
            for image, expected in ids.items():
                name = f"{REGISTRY}/owner/{image}:{VERSION}"
                publisher.sh(f"docker pull --platform linux/{architecture} {name}")
                (pulled,) = json.loads(publisher.sh(f"docker inspect {name}"))
                self.assertEqual((pulled["Architecture"], pulled["Id"]), (architecture, expected))
                print(f"    pulled {image} for {architecture}, {pulled['Size'] / 1e6:.0f} MB")

    def build_and_test(self, host, architecture):
        """Runs the steps of one architecture, and returns the id of each image."""
        if is_foreign(architecture):
            start_emulated_docker(host, architecture)
        else:
            images.start_docker(host)
        import_debian(host, architecture)
        for step in "images", "smoke-test":
            host.sh(f"source/deploy/release/{step} files {architecture}", timeout=1200)
            print(f"    {step} passed on {architecture}")
        ids = {
            image: host.sh(f"docker images --quiet --no-trunc {image}:{VERSION}-{architecture}")
            for image in ["hovercraft", "hovercraft-redis"]
        }
        host.power_off()
        return ids

    def start_registry(self, host):
        shutil.copy(CACHE / "docker-registry", host.disk)
        host.write("/disk/registry.yml", json.dumps({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": "/disk/registry"}},
            "http": {"addr": REGISTRY},
        }))
        host.sh("/disk/docker-registry serve /disk/registry.yml &>/disk/registry.log &")
        wait_for("the registry", lambda: host.sh(f"curl --fail http://{REGISTRY}/v2/"))
