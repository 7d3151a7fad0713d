"""A developer's machine with Docker, on which the tests follow deploy/README.md."""

import contextlib
import ctypes
import shlex
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor

from . import images
from .host import Host
from .paths import SOURCE, program
from .shell import sh, wait_for
from .writer import Writer, over_http

USER = "alice"
# The space is there to catch missing quotes.
HOME = "/disk/my home"
HTTP = ("127.0.0.1", 8080)
CLONE_NEWNET = 0x40000000


class Laptop(Host):
    """A host whose user is in the `docker` group, and has `hovercraft` and its `deploy` directory.

    `project` is the directory in the user's home from which Compose runs.
    """

    def __init__(self, project):
        super().__init__("laptop", 1)
        self.project = project
        self.home = self.disk / HOME.removeprefix("/disk/")
        # What a developer has left in the checkout must not affect the tests.
        leftovers = shutil.ignore_patterns("*.key", ".env", "client")
        shutil.copytree(SOURCE / "deploy", self.home / "hovercraft/deploy", ignore=leftovers)
        sh(f"install -D --strip '{program()}' '{self.home}/hovercraft/target/release/hovercraft'")
        images.start_docker(self)
        self.sh(f"""
            useradd --home-dir '{HOME}' --groups docker {USER}
            chown -R {USER}: '{HOME}'
            install '{HOME}/hovercraft/target/release/hovercraft' /usr/bin
        """)

    def run(self, script, directory=None, **options):
        """Runs a script as the user, by default in the project's deploy/compose."""
        directory = directory or f"{self.project}/deploy/compose"
        script = shlex.quote(f"cd '{HOME}/{directory}'\n{script}")
        return self.sh(f"runuser -u {USER} -- bash -euo pipefail -c {script}", **options)

    def compose(self, arguments):
        return self.run(f"docker compose {arguments}")

    def describe_containers(self):
        return self.run("docker compose ps --all || true; docker compose logs --tail 15 || true")

    def connect(self, address, timeout=60):
        """Opens a TCP connection from the laptop's network."""

        def from_inside():
            with open(f"/run/netns/{self.name}") as network:
                assert ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET) == 0
            return socket.create_connection(address, timeout)

        # A thread stays in the namespace that it has entered, so we use a new one.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(from_inside).result()

    def http_writer(self, request=None, **options):
        """Returns a Writer that calls the front end at its published port, with the token."""
        token = self.run("cat client/token")
        connect = over_http(HTTP, token=token, request=request, connect=self.connect)
        return Writer(connect, **options)

    @contextlib.contextmanager
    def native_writer(self, request=None, binary="hovercraft", **options):
        """Runs a Writer through a native client of the user's. See writer.start_http."""
        address = ("127.0.0.1", 8081)
        # In another directory than the configuration, as an application would be.
        config = f"{self.project}/deploy/compose/client/client.toml"
        command = f"{binary} http --config {config} --listen 127.0.0.1:{address[1]}"
        pid = self.run(f"{command} &>>native.log & echo $!", directory=".")
        wait_for("the native client", lambda: self.connect(address).close() or True)
        with Writer(over_http(address, request=request, connect=self.connect), **options):
            yield
        self.sh(f"kill {pid}")
        wait_for("its port to be free", lambda: not self.sh(f"ss -Htln sport = {address[1]}"))
