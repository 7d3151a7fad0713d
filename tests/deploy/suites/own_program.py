"""Follows "Your own program" in deploy/README.md: Docker compiles a project, and Compose runs it.

This is the only test in which the Dockerfile runs Cargo. Its base image is Debian 12 with this
machine's Rust toolchain, and with a stand-in for crates.io that holds our packages. To save CPU
time, the base image also turns optimization off.
"""

import shutil
import time
import unittest

from harness import images
from harness.documents import examples
from harness.laptop import HOME, Laptop
from harness.paths import SOURCE, TOOLS
from harness.shell import sh

NEEDS = ["hosts", "cargo", "debootstrap", "strip"]

BUILD, START = examples("Your own program")
DEBIAN = TOOLS / "bookworm"
# What the base image has in addition to Debian.
RUST = TOOLS / "rust-base"
ENVIRONMENT = [
    "PATH=/opt/rust/bin:/usr/sbin:/usr/bin",
    "CARGO_HOME=/tmp/cargo",
    "CARGO_PROFILE_RELEASE_OPT_LEVEL=0",
]


def prepare():
    if not DEBIAN.exists():
        print(f"installing Debian 12 in {DEBIAN}, which takes a few minutes", flush=True)
        sh(f"""
            rm -rf '{DEBIAN}.new'
            unshare --mount --pid --fork --kill-child \\
                debootstrap --variant=minbase --include=gcc,libc6-dev,curl bookworm '{DEBIAN}.new'
            rm -r '{DEBIAN}.new'/var/{{cache/apt,lib/apt/lists}}
            mv '{DEBIAN}.new' '{DEBIAN}'
        """, timeout=1800)

    shutil.rmtree(RUST, ignore_errors=True)
    # Cargo looks for `.cargo` in every ancestor of a project, so it finds this one in `/`.
    sh(f"deploy/release/registry '{RUST}/.cargo'", cwd=SOURCE, timeout=1800)
    sh(f"""
        mkdir -p '{RUST}/opt/rust'
        cp -a "$(rustc --print sysroot)"/{{bin,lib}} '{RUST}/opt/rust'
    """, cwd=SOURCE)


def add_one(item):
    return "/call/add", {"item": item, "count": 1}


class Book(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.laptop = Laptop("book")
        contents = f"-C '{DEBIAN}' . -C '{RUST}' .cargo opt/rust"
        sh(f"tar -cf {cls.laptop.disk}/base.tar {contents}", timeout=900)
        settings = " ".join(f"-c 'ENV {it}'" for it in ENVIRONMENT)
        cls.laptop.sh(f"docker import {settings} /disk/base.tar {images.BASE}", timeout=900)

    def describe_state(self):
        return self.laptop.describe_containers()

    def test_a_new_project_compiles_in_docker_and_runs_under_compose(self):
        laptop = self.laptop
        laptop.run(f"""
            hovercraft new book
            docker run --rm --user "$(id -u)" --volume "$PWD/book:/book" --workdir /book \\
                {images.BASE} cargo generate-lockfile
        """, directory=".")

        started = time.monotonic()
        laptop.run(BUILD, directory="book", timeout=2400)
        print(f"    the build took {time.monotonic() - started:.0f} s")
        self.assertRegex(laptop.run("docker run --rm book:0.2.0 --version"), "^book ")

        # Compose passes the same arguments, so it finds the binary in Docker's cache.
        self.assertEqual(laptop.run(START, directory="book", timeout=900).splitlines()[-1], "3")
        self.assertIn("book_node-1", laptop.run("docker volume ls"))

        laptop.run(f"docker compose cp node-1:/usr/bin/hovercraft '{HOME}/book/book'")
        with laptop.http_writer(add_one), laptop.native_writer(add_one, binary="book/book"):
            laptop.compose("kill node-1")
            laptop.compose("up --wait")
        laptop.compose("down")
        laptop.compose("up --wait")
        self.assertEqual(laptop.run("../../book call add bolt 1 --config client/client.toml"), "4")
