"""The Debian package, on three hosts that boot systemd.

Wherever the documents show commands, the tests read them from there, so a recipe that stops working
fails a test.
"""

import functools
import json
import re
import subprocess
import time
import unittest
import urllib.parse
import urllib.request

from harness.documents import DEPLOY, examples
from harness.host import Host
from harness.paths import SHARED, SOURCE, TOOLS, program
from harness.shell import CommandFailed, sh, wait_for
from harness.writer import Writer, over_http, over_redis, start_http

NEEDS = ["hosts", "cargo-deb", "readelf"]

# Two versions of the package, each in a directory of its own. Both hold the binary under test.
PACKAGES = TOOLS / "debian"
OLD, NEW = "0.2.0", "0.2.1"

OPERATING = "docs/operations/operating.md"
UNDO = "docs/operations/undo.md"

# These warnings of `doctor` and Prometheus depend on the speed and the free space of the machine
# that runs the tests.
ABOUT_THIS_MACHINE = "disk|DiskSlow|DiskNearlyFull|OperationsSlow|Overloaded"


@functools.cache
def prepare():
    for version in OLD, NEW:
        output = PACKAGES / version / f"hovercraft_{version}.deb"
        options = ["--fast", "--version", version, "--output", output]
        subprocess.run([SOURCE / "deploy/release/debian", program(), *options], check=True)


def recipe(page, heading, block=0):
    """Returns the lines of a block of shell commands under a document's heading."""
    return examples(heading, page)[block].splitlines()


class Machine(Host):
    """The host of one node, with the commands that an operator would type there."""

    def __init__(self, number):
        super().__init__(f"node-{number}", number)
        self.number = number
        self.unit = f"hovercraft-node@{number}"

    def follow(self, lines, directory="/shared"):
        """Runs a recipe, with this machine's node id in place of the 1 in the documents."""
        script = re.sub(r"(node@|can-stop |--id )1\b", rf"\g<1>{self.number}", "\n".join(lines))
        # The shipped files already have our host names, and the sysctls belong to the real machine.
        skipped = ["editor() { :; }", "sysctl() { :; }"]
        prelude = [*recipe(OPERATING, "Recipes"), *skipped, f"cd {directory}"]
        return self.sh("\n".join([*prelude, script]), timeout=900)

    def hc(self, arguments):
        return self.follow([f"hc {arguments}"])

    def consult_doctor(self, lines, directory="/shared"):
        """Runs a recipe that ends with `doctor`, which must find no problem."""
        report = self.follow([*lines[:-1], f"{lines[-1]} 2>&1 || true"], directory)
        assert "This machine" in report, report
        assert not re.search(rf"CRITICAL|WARNING +(?!{ABOUT_THIS_MACHINE})\S", report), report

    def status(self):
        return json.loads(self.hc("status --json --timeout 10"))

    def show(self, name, unit=None):
        """Returns a property of a unit, by default the node's."""
        return self.sh(f"systemctl show --value --property {name} {unit or self.unit}")

    def user(self, unit=None):
        return self.sh(f"ps -o user:32= {self.show('MainPID', unit)}")

    def binary(self):
        return self.sh(f"readlink /proc/{self.show('MainPID')}/exe")

    def journal(self, unit=None):
        return self.sh(f"journalctl --output cat --unit {unit or self.unit}")

    def running_units(self):
        units = self.sh("systemctl list-units --plain --no-legend 'hovercraft-*'")
        return {line.split()[0] for line in units.splitlines()}

    def metric(self, port, name, labels=""):
        """Returns the value of the first series with this name whose labels contain `labels`."""
        text = self.sh(f"""curl --fail --silent localhost:{port}/metrics \
            --oauth2-bearer "$(hovercraft key metrics --cluster cluster.key)" """)
        return float(re.search(rf"(?m)^{name}{{.*{labels}.*}} (\S+)$", text)[1])

    def uncomment(self, variable):
        """Enables the example for a variable in /etc/default/hovercraft."""
        self.sh(f"sed -i 's/^#{variable}=/{variable}=/' /etc/default/hovercraft")

    def wait_for_systemd(self):
        wait_for(f"systemd on {self.name}", lambda: self.sh("systemctl is-active basic.target"))

    def reboot(self):
        self.sh("systemctl reboot")
        wait_for(f"{self.name} to shut down", lambda: not self.is_running())
        self.power_on()
        self.wait_for_systemd()


class Deployment(unittest.TestCase):
    """Sets up the first cluster, with the shipped cluster.toml and the archiver on node-1."""

    # Debian's installer maps a machine's own name to 127.0.2.1, so these machines don't know the
    # address at which others reach them. node-3 differs, so that both kinds have to work together.
    NAMED_BY_INSTALLER = {1, 2}

    @classmethod
    def setUpClass(cls):
        cls.machines = cls.one, cls.two, cls.three = [Machine(number) for number in (1, 2, 3)]
        try:
            cls.boot()
            cls.start_nodes()
            cls.start_archiver()
            cls.start_services()
        except AssertionError:
            print(cls.describe_state())
            raise

    @classmethod
    def boot(cls):
        sh(f"""
            hovercraft key new {SHARED}/cluster.key
            cp -r {PACKAGES}/{{{OLD},{NEW}}} {SHARED}
            cp {SHARED}/cluster.key {SHARED}/{OLD}
        """)
        for machine in cls.machines:
            machine.write("/etc/hosts", cls.hosts_file(machine))
            machine.boot_systemd()
        for machine in cls.machines:
            machine.wait_for_systemd()
            # This file forbids packages to start services, which would hide it if ours tried.
            machine.sh("rm /usr/sbin/policy-rc.d")
            # No mirror is reachable, and `apt` takes seconds to read these lists.
            machine.sh("rm -r /var/lib/apt/lists/*")

    @classmethod
    def hosts_file(cls, reader=None):
        lines = ["127.0.0.1 localhost", f"{cls.one.address} archiver"]
        for machine in cls.machines:
            is_loopback = machine is reader and machine.number in cls.NAMED_BY_INSTALLER
            lines.append(f"{'127.0.2.1' if is_loopback else machine.address} {machine.name}")
        return "\n".join(lines) + "\n"

    @classmethod
    def start_nodes(cls):
        *install, start = recipe(OPERATING, "First cluster")
        for machine in cls.machines:
            machine.consult_doctor(install, f"/shared/{OLD}")
            cls.configure(machine)
            assert not machine.running_units(), "the package has started a unit"
            machine.follow([start])
        for machine in cls.machines:
            wait_for(f"{machine.unit} to run", lambda: "cluster init" in machine.journal())
            assert machine.show("ActiveState") == "activating", "a node without data isn't ready"
        cls.one.hc("cluster init --timeout 60")
        cls.wait_until_healthy()

    @classmethod
    def configure(cls, machine):
        """Runs between the installation and the node's first start."""

    @classmethod
    def start_archiver(cls):
        enable, _drill = recipe(OPERATING, "Continuous backup")
        cls.one.follow([enable])
        cls.wait_for_archive()

    @classmethod
    def start_services(cls):
        """Starts the client of the writers outside the hosts, so that it survives their reboots."""
        # Only the sandbox sees this mount.
        sh("cat >hosts; mount --bind hosts /etc/hosts", input=cls.hosts_file())
        sh(f"""
            hovercraft key client writer --cluster {SHARED}/cluster.key
            sed 's|^key_file = .*|key_file = "writer.key"|' {SOURCE}/deploy/debian/redis.toml \
                >writer.toml
        """)
        cls.client = start_http("writer.toml")

    @classmethod
    def wait_until_healthy(cls):
        cls.one.hc("cluster wait --timeout 180")
        for machine in cls.machines:
            wait_for(f"{machine.unit} to be ready", lambda: machine.show("SubState") == "running")

    @classmethod
    def wait_for_archive(cls):
        """Waits until the archive has everything that is committed now."""
        commit = max(node["commit"] for node in cls.one.status()["nodes"])

        def has_caught_up():
            cls.one.sh("curl --fail --silent localhost:7408/readyz")
            return cls.one.metric(7408, "hovercraft_archive_last_index") >= commit

        wait_for(f"entry {commit} in the archive", has_caught_up)

    @classmethod
    def describe_state(cls):
        script = """
            hostname
            systemctl list-units --all --no-legend 'hovercraft-*' || true
            journalctl --output cat --unit 'hovercraft-*' | grep -v 'slow operation' |
                tail -n 20 | cut -c -400 || true
        """
        return "\n\n".join(it.sh(script) for it in cls.machines if it.is_running())

    def writer(self, **options):
        return Writer(over_http(self.client), **options)

    def make_leader(self, machine):
        machine.hc(f"cluster transfer {machine.number} --timeout 60")

    def incarnations(self):
        """A node gets a new incarnation if it has to rejoin, instead of starting from its data."""
        return [node["incarnation"] for node in self.three.status()["nodes"]]

    def run_drill(self):
        self.wait_for_archive()
        _enable, drill = recipe(OPERATING, "Continuous backup")
        self.one.follow([drill])

    def assert_members_are_reachable(self):
        """Checks the addresses in the membership, which a machine's own view must not spoil."""
        members = json.dumps(self.three.status()["members"])
        self.assertNotIn('"127.', members)
        for machine in self.machines:
            machine.hc("kv incr visits --timeout 30")


class Cluster(Deployment):
    def test_the_first_cluster_serves_on_every_machine(self):
        with self.writer():
            for machine in self.machines:
                self.make_leader(machine)
                self.assert_members_are_reachable()
                self.assertEqual(machine.user(), "hovercraft")
                machine.consult_doctor(["hc doctor"])

    def test_multicast_works_from_a_machine_that_does_not_know_its_address(self):
        def multicast_requests():
            name = "hovercraft_socket_received_datagrams_total"
            return [it.metric(7409, name, 'socket="group_requests"') for it in self.machines]

        token = "0123456789abcdef" * 2
        self.make_leader(self.one)
        self.one.sh(f"""
            hovercraft key client web --cluster cluster.key --out /root/web.key
            (umask 077; echo {token} /root/web.key >/root/tokens)
            systemd-run --unit web hovercraft http --config /etc/hovercraft/cluster.toml \
                --listen 0.0.0.0:8080 --tokens /root/tokens --trusted-network --allow-host node-1
        """)
        wait_for("the front end", lambda: self.one.sh("curl --fail localhost:8080/readyz"))
        before = multicast_requests()
        with Writer(over_http(("node-1", 8080), token=token)):
            # No other client is busy, so this many can only come from the front end.
            wait_for(
                "multicast requests on every node",
                lambda: all(new - old > 300 for new, old in zip(multicast_requests(), before)),
            )
            peers = [peer for node in self.three.status()["nodes"] for peer in node["peers"]]
            self.assertEqual([peer["without_multicast"] for peer in peers], [False, False])
        self.one.sh("systemctl stop web; rm /root/web.key")

    def test_an_upgrade_restarts_nodes_only_when_told_to(self):
        install, restart = recipe(OPERATING, "Upgrade")
        incarnations = self.incarnations()
        with self.writer():
            self.one.hc("cluster backup /var/lib/hovercraft-backups/before-upgrade --timeout 60")
            self.one.hc("cluster upgrade check --backup /var/lib/hovercraft-backups/before-upgrade")
            for machine in self.machines:
                process = machine.show("MainPID")
                machine.follow([install], f"/shared/{NEW}")
                self.assertEqual(machine.sh("dpkg-query -Wf '${Version}' hovercraft"), NEW)
                self.assertEqual(machine.show("MainPID"), process)
                self.assertEqual(machine.binary(), "/usr/bin/hovercraft (deleted)")

                machine.follow([restart])
                self.assertEqual(machine.binary(), "/usr/bin/hovercraft")
            self.one.sh("systemctl restart hovercraft-archiver")
            self.wait_for_archive()
        self.assertEqual(self.incarnations(), incarnations)

    def test_the_watchdog_restarts_a_frozen_node(self):
        others = [self.two.show("MainPID"), self.three.show("MainPID")]
        self.make_leader(self.one)
        with self.writer():
            frozen = self.one.show("MainPID")
            started = time.monotonic()
            self.one.sh(f"kill -STOP {frozen}")
            wait_for("a new process", lambda: self.one.show("MainPID") not in ("0", frozen))
            print(f"    restarted after {time.monotonic() - started:.0f} s")
            self.assertIn("Watchdog timeout", self.one.journal())
            self.wait_until_healthy()
        self.assertEqual([self.two.show("MainPID"), self.three.show("MainPID")], others)

    def test_the_leader_reboots(self):
        incarnations = self.incarnations()
        self.make_leader(self.one)
        with self.writer():
            self.one.hc("cluster can-stop 1")
            earlier = self.one.journal()
            self.one.reboot()
            self.wait_until_healthy()
            self.wait_for_archive()
        since = self.one.journal().removeprefix(earlier)
        self.assertIn(f"{self.one.unit}.service: Deactivated successfully", since)
        self.assertNotIn("Failed", since)
        self.assertEqual(self.incarnations(), incarnations)

    def test_units_start_before_the_network_is_up(self):
        # network-online.target doesn't wait for the `allow-hotplug` interface that Debian's
        # installer configures, so the machine may have no address yet.
        units = f"{self.one.unit} hovercraft-archiver"
        with self.writer():
            self.one.hc("cluster can-stop 1")
            self.one.sh(f"systemctl stop {units}")
            route = self.one.sh("ip route show default")
            starts = self.one.journal().count("node started")
            self.one.sh(f"ip address flush dev eth0; systemctl start --no-block {units}")
            wait_for("the node to start", lambda: self.one.journal().count("node started") > starts)
            self.one.sh(f"ip address add {self.one.address}/24 dev eth0; ip route add {route}")
            self.wait_until_healthy()
            self.wait_for_archive()
            self.make_leader(self.one)
            self.assert_members_are_reachable()

    def test_all_machines_are_killed(self):
        incarnations = self.incarnations()
        with self.writer(may_fail=True):
            for machine in self.machines:
                machine.power_off()
            for machine in self.machines:
                machine.power_on()
            for machine in self.machines:
                machine.wait_for_systemd()
            self.wait_until_healthy()
            self.wait_for_archive()
        self.assertEqual(self.incarnations(), incarnations)

    def test_the_leader_loses_its_data_and_rejoins(self):
        incarnations = self.incarnations()
        self.make_leader(self.one)
        with self.writer():
            self.one.hc("cluster can-stop 1")
            self.one.sh(f"systemctl stop {self.one.unit}; rm -r /var/lib/hovercraft/node-1")
            self.one.sh(f"systemctl start --no-block {self.one.unit}")
            self.one.hc("cluster wait 1 --timeout 180")
            self.wait_until_healthy()
            self.make_leader(self.one)
            self.assert_members_are_reachable()
        self.assertNotEqual(self.incarnations()[0], incarnations[0])

    def test_the_drill_checks_the_newest_writes(self):
        self.assertEqual(self.one.show("SubState", "hovercraft-drill.timer"), "waiting")
        # The example looks for "hello" under `greeting`.
        self.one.uncomment("DRILL_CHECK")
        with self.writer():
            self.one.hc("kv set greeting goodbye --timeout 30")
            with self.assertRaisesRegex(CommandFailed, "hovercraft-drill.service failed"):
                self.run_drill()
            self.one.hc("kv set greeting hello --timeout 30")
            self.run_drill()
        self.assertEqual(self.one.sh("ls -A /var/lib/hovercraft-backups/drill"), "")

    def test_removing_the_package_stops_its_units_and_keeps_the_data(self):
        incarnations = self.incarnations()
        version = self.one.sh("dpkg-query -Wf '${Version}' hovercraft")
        with self.writer():
            self.one.hc("cluster can-stop 1")
            self.one.sh("apt purge --yes hovercraft")
            self.assertEqual(self.one.sh("pgrep --list-full --uid hovercraft || true"), "")
            self.assertEqual(self.one.running_units(), set())
            self.assertEqual(self.one.show("LoadState"), "not-found")
            self.one.sh("ls /var/lib/hovercraft-backups/archive/*.snapshot")

            self.one.sh(f"apt install ./{version}/*.deb")
            self.one.sh(f"systemctl start {self.one.unit}")
            self.wait_until_healthy()
            self.start_archiver()
        self.assertEqual(self.incarnations(), incarnations)


class Recovery(Deployment):
    """These recipes write a new membership from what one machine knows about the addresses."""

    def test_all_nodes_are_restored_from_the_archive(self):
        with self.writer():
            pass
        expected = self.one.hc("kv scan --timeout 30")
        self.wait_for_archive()
        self.one.sh("systemctl stop hovercraft-archiver")
        for machine in self.machines:
            machine.sh(f"systemctl stop {machine.unit}; rm -r /var/lib/hovercraft/node-*")

        # The archive has several clusters if another test has run.
        (replay,) = recipe(UNDO, "All nodes are lost")
        self.one.follow([f"{replay} --latest", "mv latest /shared"], "/var/lib/hovercraft-backups")
        for machine in self.machines:
            machine.sh("cp -a latest /var/lib/hovercraft; chown -R hovercraft: /var/lib/hovercraft")
            machine.follow(recipe(UNDO, "All nodes are lost", 1), "/var/lib/hovercraft")
        for machine in self.machines:
            machine.follow(recipe(UNDO, "3. Start the nodes"))
        self.wait_until_healthy()
        self.one.follow(recipe(UNDO, "5. Start the archiver"))

        self.assertEqual(self.one.hc("kv scan --timeout 30"), expected)
        self.assert_members_are_reachable()
        self.run_drill()

    def test_one_node_continues_after_the_majority_is_lost(self):
        # Only the leader is sure to have every acknowledged write.
        self.make_leader(self.one)
        with self.writer(may_fail=True):
            for machine in self.two, self.three:
                machine.sh(f"systemctl stop {machine.unit}; rm -r /var/lib/hovercraft/node-*")
            self.one.hc("cluster recover 1 --lose-what-others-acknowledged --timeout 60")
            for machine in self.two, self.three:
                machine.sh(f"systemctl start --no-block {machine.unit}")
                machine.hc(f"cluster add {machine.number} --timeout 60")
            self.wait_until_healthy()
            self.assert_members_are_reachable()
        self.run_drill()


class Alerts(Deployment):
    """Prometheus runs on node-1, with the configuration and the rules from the package."""

    @classmethod
    def start_services(cls):
        super().start_services()
        cls.one.sh("""
            cp /usr/share/hovercraft/{prometheus,alerts}.yml /etc/prometheus
            hovercraft key metrics --cluster cluster.key >/etc/prometheus/hovercraft.token
            systemctl start prometheus
        """)
        wait_for("three nodes and the archiver", lambda: cls.query("sum(up) == 4"))

    @classmethod
    def ask(cls, path, **parameters):
        url = f"http://node-1:9090/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=60) as response:
            return json.load(response)["data"]

    @classmethod
    def query(cls, expression):
        """Returns the labels of each series in the result."""
        return [series["metric"] for series in cls.ask("query", query=expression)["result"]]

    def rules(self):
        return [rule for group in self.ask("rules")["groups"] for rule in group["rules"]]

    def dashboard_queries(self):
        text = self.one.sh("cat /usr/share/hovercraft/hovercraft.json")
        text = text.replace("$job", "hovercraft").replace("$__rate_interval", "1m")
        return [json.loads(query) for query in re.findall(r'"expr": ("(?:\\.|[^"])*")', text)]

    def alerts(self, state):
        labels = f'alertstate=~"{state}", alertname!~"Hovercraft({ABOUT_THIS_MACHINE})"'
        return {(it["alertname"], it.get("instance")) for it in self.query(f"ALERTS{{{labels}}}")}

    def wait_for_rates(self):
        """Waits until the rules have been evaluated on two scrapes of every node under load."""
        query = "count(last_over_time(hovercraft:requests_missed:ratio[1h])) == 3"
        wait_for("a rate for every node", lambda: self.query(query))

    def stop_and_expect(self, machine, name, instance=None):
        """Stops a node, after which the named alert must become the only one that fires."""
        machine.sh(f"systemctl stop {machine.unit}")
        started = time.monotonic()
        wait_for(name, lambda: (name, instance) in self.alerts("firing"), timeout=400)
        print(f"    {name} fired after {time.monotonic() - started:.0f} s")
        self.assertEqual(self.alerts("firing"), {(name, instance)})

    def test_alerts_fire_during_an_outage_and_not_otherwise(self):
        with self.writer(may_fail=True, connections=1):
            with self.writer():
                self.wait_for_rates()
                # Most alerts wait for minutes before they fire, so a pending one counts too.
                self.assertEqual(self.alerts("pending|firing"), set())
                self.stop_and_expect(self.two, "HovercraftNodeDown", "node-2:7409")
            self.stop_and_expect(self.three, "HovercraftNotServing")

            for machine in self.two, self.three:
                machine.sh(f"systemctl start --no-block {machine.unit}")
            self.wait_until_healthy()
            wait_for("the alerts to clear", lambda: not self.alerts("firing"))
        self.assertEqual({rule["health"] for rule in self.rules()}, {"ok"})

    def test_every_series_in_the_rules_and_the_dashboard_exists(self):
        with self.writer():
            self.wait_for_rates()
        rules, panels = [rule["query"] for rule in self.rules()], self.dashboard_queries()
        self.assertTrue(rules and panels)
        for panel in panels:
            # Prometheus answers an invalid query with an error.
            self.query(panel)

        selectors = set(re.findall(r"\bhovercraft[_:][\w:]+(?:{[^}]*})?", " ".join(rules + panels)))
        # Only a gateway and a router export these, and this cluster has neither.
        selectors = {it for it in selectors if not re.match("hovercraft_(gateway|router)_", it)}
        missing = [it for it in selectors if not self.query(f"last_over_time({it}[1h])")]
        self.assertEqual(missing, [])
        print(f"    {len(selectors)} selectors in {len(rules)} rules and {len(panels)} queries")


class Redis(Deployment):
    """The nodes run Redis, and node-1 has the front end."""

    NAMED_BY_INSTALLER = {1, 2, 3}
    PASSWORD = "0123456789abcdef"

    @classmethod
    def configure(cls, machine):
        machine.consult_doctor(recipe(DEPLOY, "Redis"))

    @classmethod
    def start_services(cls):
        cls.one.uncomment("REDIS_OPTIONS")
        cls.one.sh("sed -i '/^REDIS_OPTIONS=/s/$/ --trusted-network/' /etc/default/hovercraft")
        cls.one.sh("hovercraft key client redis --cluster cluster.key")
        cls.one.write("/shared/redis.password", f"{cls.PASSWORD}\n")
        cls.one.follow(recipe(DEPLOY, "Redis", 1))
        wait_for("the front end", lambda: cls.redis("ping"))

    @classmethod
    def redis(cls, command):
        return cls.two.sh(f"REDISCLI_AUTH={cls.PASSWORD} redis-cli -e -h node-1 {command}")

    def writer(self):
        return Writer(over_redis((self.one.address, 6379), self.PASSWORD))

    def test_the_front_end_serves_without_the_cluster_key(self):
        with self.writer():
            self.assertEqual(self.redis("eval 'return redis.call(\"incr\", KEYS[1])' 1 lua"), "1")
            master = self.redis("sentinel get-master-addr-by-name mymaster")
            self.assertEqual(master.split(), [self.one.address, "6379"])

        user = self.one.user("hovercraft-redis")
        with self.assertRaisesRegex(CommandFailed, "Permission denied"):
            self.one.sh(f"sudo -u {user} cat /etc/hovercraft/cluster.key")

    def test_nodes_and_their_servers_restart(self):
        _install, restart = recipe(OPERATING, "Upgrade")
        with self.writer():
            for machine in self.machines:
                machine.follow([restart])

            def server():
                return self.two.sh("pgrep --oldest --uid hovercraft redis-server")

            killed = server()
            self.two.sh(f"kill -KILL {killed}")
            wait_for("a new Redis server", lambda: server() != killed)
            self.wait_until_healthy()

    def test_the_drill_replays_redis_in_its_sandbox(self):
        check = "hovercraft call --backup $BACKUP --config /etc/hovercraft/cluster.toml"
        check += r' "[\"GET\", \"greeting\"]" | grep -q hello'
        self.one.sh("cat >>/etc/default/hovercraft", input=f"DRILL_CHECK='{check}'\n")
        with self.writer():
            self.redis("set greeting hello")
            self.run_drill()
