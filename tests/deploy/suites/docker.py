"""deploy/compose under a real Docker engine, with images made from the binary under test."""

import contextlib
import http.client
import json
import socket
import time
import unittest

from harness import images
from harness.documents import examples
from harness.laptop import HTTP, USER, Laptop
from harness.shell import CommandFailed, sh, wait_for

NEEDS = ["hosts", "git", "strip"]

NODES = ["node-1", "node-2", "node-3"]
UDP_PORTS = [7510, 7520, 7530]
VOLUMES = "/disk/docker/volumes"
STATUS = "docker compose exec node-1 hovercraft status --config /cluster/cluster.toml"
FIRST_START, EVERYDAY_USE = examples("Docker Compose")
(BUILD,) = examples("A prebuilt binary")
CREDENTIALS = next(line for line in FIRST_START.splitlines() if " credentials " in line)


class Compose(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.laptop = Laptop("hovercraft")
        images.import_base(cls.laptop)
        cls.laptop.run(BUILD, timeout=900)
        started = time.monotonic()
        cls.first_output = cls.laptop.run(FIRST_START, directory="hovercraft")
        print(f"the first example took {time.monotonic() - started:.0f} s, without the build")

    def describe_state(self):
        return self.laptop.describe_containers()

    def test_the_examples_work(self):
        self.assertEqual(self.first_output, '"Stored"hello')
        self.laptop.run(FIRST_START, directory="hovercraft")
        self.assertEqual(self.laptop.run(EVERYDAY_USE).splitlines()[-1], "hello")

    def test_up_in_the_foreground_serves_until_ctrl_c(self):
        self.laptop.compose("down")
        pid = self.laptop.run("docker compose up &>~/up.log & echo $!")
        token = self.laptop.run("cat client/token")
        wait_for("a reply", lambda: status_of_call(self.laptop.connect(HTTP), token=token) == 200)
        self.laptop.sh(f"kill -INT {pid}")
        wait_for("the containers to stop", lambda: not self.laptop.compose("ps --quiet"))
        self.assertEqual(self.inspect(" ".join([*NODES, "http"]), ".State.ExitCode"), [0] * 4)
        self.up()

    def test_large_messages_pass_the_published_ports(self):
        value = "x" * 60_000
        self.kv(f"set large {value}")
        self.assertEqual(self.kv("get large"), value)

    def test_the_credentials_are_private_and_ignored(self):
        listing = self.laptop.run("stat -c '%n %U %a' client client/*").splitlines()
        files = [f"client/{name} {USER} 600" for name in ("client.key", "client.toml", "token")]
        self.assertEqual(listing, [f"client {USER} 700", *files])

        # The checkout has only `deploy`, so this also holds for a copy in another project.
        tracked = sh(f"""
            git init --quiet --bare git
            git --git-dir git --work-tree '{self.laptop.home}/hovercraft' \\
                ls-files --others --exclude-standard
        """)
        context = self.laptop.run("""
            printf 'FROM scratch\\nCOPY . .\\n' >../context
            cp deploy/container/Dockerfile.dockerignore ../context.dockerignore
            docker build --file ../context --output - . | tar -t
        """, directory="hovercraft")
        for paths in tracked, context:
            self.assertIn("deploy/compose/compose.yaml", paths)
            self.assertNotIn("compose/client", paths)

    def test_the_front_end_needs_the_token_and_has_only_a_client_key(self):
        self.assertEqual(status_of_call(self.laptop.connect(HTTP)), 401)
        self.assertEqual(status_of_call(self.laptop.connect(HTTP), token="0" * 32), 401)

        # Unlike the cluster key, no file that the front end can read is allowed to operate.
        self.hc("cluster snapshot")
        (mounts,) = self.inspect("http", ".Mounts")
        self.assertEqual([it["Destination"] for it in mounts if it["Type"] != "tmpfs"], ["/client"])
        files = self.laptop.compose("exec http ls -A /client").split()
        self.assertEqual(files, ["client.key", "client.toml", "tokens"])
        snapshot = "hovercraft cluster snapshot --config /client/client.toml"
        with self.assertRaises(CommandFailed) as refusal:
            self.laptop.compose(f"exec http {snapshot}")
        self.assertIn("--operate", refusal.exception.output)

    def test_nothing_runs_as_root(self):
        self.assertEqual(set(self.inspect("", ".Config.User")), {"65532:65532"})
        pids = self.laptop.sh("pgrep --full '^/usr/bin/hovercraft node'").split()
        self.assertEqual(len(pids), 3)
        for pid in pids:
            status = self.laptop.sh(f"cat /proc/{pid}/status")
            self.assertRegex(status, r"Uid:(\t65532){4}\n")
            self.assertRegex(status, r"CapBnd:\t0+\n")
            self.laptop.sh(f"cd /proc/{pid}/root; test ! -e bin/sh -a ! -e usr/bin/sh")

    def test_other_machines_reach_no_port(self):
        # Docker publishes each port in two ways, and both must be limited to loopback.
        published = sorted(f"127.0.0.1:{port}" for port in [*UDP_PORTS, HTTP[1]])
        proxies = self.laptop.sh("ss -Hlntup | grep docker-proxy").splitlines()
        self.assertEqual(sorted(line.split()[4] for line in proxies), published)
        rules = self.laptop.sh("iptables -t nat -S DOCKER | grep DNAT").splitlines()
        self.assertEqual(["-d 127.0.0.1/32" in rule for rule in rules], [True] * len(published))

        # The sandbox is another machine in the laptop's network.
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection((self.laptop.address, HTTP[1]), timeout=60)
        for port in UDP_PORTS:
            with socket.socket(type=socket.SOCK_DGRAM) as udp:
                udp.settimeout(60)
                udp.connect((self.laptop.address, port))
                udp.send(b"hello")
                self.assertRaises(ConnectionRefusedError, udp.recv, 1)

        # Before version 28, Docker lets in a neighbour that has a route to the container.
        (networks,) = self.inspect("network", ".NetworkSettings.Networks")
        container = networks["hovercraft_default"]["IPAddress"]
        sh(f"ip route replace {container} via {self.laptop.address}")
        with contextlib.suppress(TimeoutError):
            stream = socket.create_connection((container, HTTP[1]), timeout=10)
            self.assertEqual(status_of_call(stream), 401)
            print("    a neighbour with a route to the container gets status 401")

    def test_any_node_can_stop_while_the_others_serve(self):
        with self.writers():
            for command in "stop", "kill", "restart":
                for node in NODES:
                    # The leader's failure is the hardest, and every node leads in turn.
                    self.hc(f"cluster transfer {node[-1]}")
                    self.laptop.compose(f"{command} {node}")
                    self.assert_serves()
                    self.up()

    def test_native_clients_do_not_need_the_front_end(self):
        with self.laptop.native_writer():
            self.laptop.compose("kill http")
            self.up()
        self.assert_serves()

    def test_the_data_survives_whatever_stops_all_containers(self):
        with self.writers(may_fail=True):
            for command in "down", "kill", "restart":
                self.laptop.compose(command)
                self.up()
                self.assert_serves()

    def test_the_data_survives_a_reboot(self):
        with self.laptop.http_writer(may_fail=True):
            self.laptop.power_off()
            self.laptop.power_on()
            wait_for("Docker", lambda: self.laptop.sh("docker info"))
            self.up()
        self.assert_serves()

    def test_a_new_build_keeps_the_data(self):
        with self.writers(may_fail=True):
            self.laptop.run("echo '# changed' >>cluster.toml")
            self.laptop.run(BUILD)
            self.up()
            self.assert_serves()
        self.laptop.compose("exec http grep '# changed' /client/client.toml")

    def test_a_node_rejoins_after_losing_its_volume(self):
        with self.writers():
            # In the end, no node has its original volume.
            for node in NODES:
                self.lose_volumes(node)
                self.up()

    def test_lost_volumes_never_become_an_empty_cluster(self):
        self.hc("kv set precious data")
        self.laptop.compose("down")
        self.laptop.sh(f"mkdir /disk/copies; cp -a {VOLUMES}/hovercraft_node-* /disk/copies")

        self.lose_volumes(*NODES[1:])
        self.assert_up_fails("1 of 3 voters answer with their data")
        self.lose_volumes(NODES[0])
        for _ in range(2):
            self.assert_up_fails("none of its nodes has data")

        # The message suggests this.
        self.laptop.compose("down")
        self.laptop.sh(f"cp -a /disk/copies/* {VOLUMES}; rm -r /disk/copies")
        self.up()
        self.assertEqual(self.hc("kv get precious"), "data")

    def test_deleting_all_volumes_starts_afresh(self):
        self.hc("kv set old data")
        old_token, old_key = self.laptop.run("cat client/token"), self.key_hash()
        self.start_afresh()

        self.assert_serves()
        self.assertRaises(CommandFailed, self.hc, "kv get old")
        self.assertEqual(status_of_call(self.laptop.connect(HTTP), token=old_token), 401)
        self.assertNotEqual(self.key_hash(), old_key)

    def test_a_first_start_recovers_from_a_half_written_key(self):
        with self.interrupted_first_start():
            self.laptop.compose("run --rm setup touch /cluster/cluster.key.new")

    def test_a_first_start_recovers_from_an_interruption_before_init(self):
        with self.interrupted_first_start():
            self.start_empty_nodes()

    def test_a_first_start_recovers_from_an_interruption_during_init(self):
        with self.interrupted_first_start():
            self.start_empty_nodes()
            # Nodes 2 and 3 can't store their identity, as if they had been killed just before.
            self.laptop.sh(f"chmod -R u-w {VOLUMES}/hovercraft_node-[23]/_data")
            self.assertRaises(CommandFailed, self.hc, "cluster init", timeout=10)
            self.laptop.sh(f"chmod -R u+w {VOLUMES}/hovercraft_node-[23]/_data")
        self.assertIn("n1 continues alone", self.laptop.compose("logs init"))

    def test_a_first_start_recovers_from_an_interruption_before_the_record(self):
        with self.interrupted_first_start():
            self.start_empty_nodes()
            self.hc("cluster init")
            self.hc("kv set same cluster")
        self.assertEqual(self.hc("kv get same"), "cluster")
        # `cluster init` never succeeded for the script, which must still have recorded it.
        self.lose_volumes(*NODES)
        self.assert_up_fails("none of its nodes has data")
        self.start_afresh()

    @contextlib.contextmanager
    def interrupted_first_start(self):
        """The block does the first part of what `up` would do. Then all containers are killed."""
        self.laptop.compose("down --volumes")
        yield
        self.laptop.compose("kill")
        self.up()
        self.laptop.run(CREDENTIALS)
        self.assert_serves()
        self.assertEqual(self.laptop.run(STATUS).count(" voter "), 3)

    def start_empty_nodes(self):
        self.laptop.compose(f"up --detach {' '.join(NODES)}")
        wait_for("the nodes", lambda: self.laptop.run(f"{STATUS} || true").count(" waiting ") == 3)

    def start_afresh(self):
        self.laptop.compose("down --volumes")
        self.up()
        self.laptop.run(CREDENTIALS)

    def up(self):
        self.laptop.compose("up --wait")

    def hc(self, command, timeout=60):
        """Runs an operator's command, with the cluster key."""
        options = f"--config /cluster/cluster.toml --timeout {timeout}"
        return self.laptop.compose(f"exec node-1 hovercraft {command} {options}")

    def kv(self, command):
        """Runs a native client on the laptop."""
        return self.laptop.run(f"hovercraft kv {command} --config client/client.toml --timeout 10")

    def inspect(self, service, field):
        """Returns a field of `docker inspect` for a service's containers, or for all with ""."""
        containers = f"$(docker compose ps --all --quiet {service})"
        output = self.laptop.run(f"docker inspect --format '{{{{json {field}}}}}' {containers}")
        return [json.loads(line) for line in output.splitlines()]

    def key_hash(self):
        return self.laptop.run("sha256sum client/client.key")

    def lose_volumes(self, *nodes):
        self.laptop.compose(f"rm --stop --force {' '.join(nodes)}")
        self.laptop.run(f"docker volume rm {' '.join(f'hovercraft_{it}' for it in nodes)}")

    @contextlib.contextmanager
    def writers(self, **options):
        with self.laptop.http_writer(**options), self.laptop.native_writer(**options):
            yield

    def assert_serves(self):
        """Doesn't retry, because `up --wait` must not return too early."""
        token = self.laptop.run("cat client/token")
        self.assertEqual(status_of_call(self.laptop.connect(HTTP), token=token), 200)
        self.kv("incr visits")

    def assert_up_fails(self, reason):
        self.assertRaises(CommandFailed, self.up)
        # Earlier runs of the container are in its log too.
        (started,) = self.inspect("init", ".State.StartedAt")
        log = self.laptop.compose(f"logs --since {started} init")
        self.assertIn(reason, log)
        self.assertIn("docker compose down --volumes", log)
        self.assertRaises(CommandFailed, self.kv, "incr visits")


def status_of_call(stream, token=None):
    """Sends a write to the front end over an open connection, and returns the HTTP status."""
    with contextlib.closing(http.client.HTTPConnection(*HTTP)) as connection:
        connection.sock = stream
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request("POST", "/call", '{"Incr": {"key": "visits", "delta": 1}}', headers)
        return connection.getresponse().status
