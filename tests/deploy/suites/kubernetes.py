"""deploy/kubernetes under a real Kubernetes, following deploy/README.md."""

import json
import os
import re
import statistics
import time
import unittest
import urllib.error
import urllib.request
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from harness import images
from harness.documents import examples
from harness.kubernetes import Kubernetes, condition, is_ready
from harness.paths import SOURCE
from harness.shell import CommandFailed, sh, wait_for
from harness.writer import Writer, over_http, over_redis, start_http

NEEDS = ["hosts", "kubernetes", "jq", "openssl", "sysctl"]

REPLACEMENTS = int(os.environ.get("REPLACEMENTS", 20))
# A copy in the sandbox's current directory, which the tests edit as a user would.
MANIFESTS = Path("deploy/kubernetes")
STATEFUL_SET = "/apis/apps/v1/namespaces/default/statefulsets/hovercraft"
UPDATE = MANIFESTS / "update"
# For an update that is expected to time out. It must also suffice for deleting a pod.
IMPATIENT_UPDATE = f"TIMEOUT=15 {UPDATE}"

CLIENT = """
key_file = "client.key"
nodes = "hovercraft:7400"
fan_out = "{fan_out}"
"""


def recipe(heading, block=0):
    """Returns a block of commands from the README."""
    return examples(heading)[block]


def run(script):
    """Runs commands with the README's `hc` function."""
    (function,) = re.findall(r"^hc\(\) .*$", recipe("First cluster"), re.MULTILINE)
    return sh(f"{function}\n{script}", timeout=900)


def refusal(script):
    """Runs commands that must fail, and returns their output."""
    try:
        output = run(script)
    except CommandFailed as failure:
        return failure.output
    raise AssertionError(f"`{script}` succeeded:\n{output}")


def replaced(output):
    """Returns the nodes that `update` has replaced, in order."""
    lines = re.findall(r"^replacing (.*)$", output, re.MULTILINE)
    return [int(node) for node in re.findall(r"\d+", " ".join(lines))]


def container(pod):
    """Returns the status of a pod's container, which is empty until the pod is scheduled."""
    return pod["status"].get("containerStatuses", [{}])[0]


def probe(pod, path):
    """Returns the HTTP status of a node's health check."""
    url = f"http://{pod['status']['podIP']}:7409{path}"
    try:
        return urllib.request.urlopen(url, timeout=10).status
    except urllib.error.HTTPError as error:
        return error.code


def seconds_until_ready(pod):
    """Returns the time from a container's start until its pod was ready, in whole seconds."""
    started = datetime.fromisoformat(container(pod)["state"]["running"]["startedAt"])
    ready = datetime.fromisoformat(condition(pod, "Ready")["lastTransitionTime"])
    return int((ready - started).total_seconds())


class Deployment(unittest.TestCase):
    """Deploys a directory of manifests. Every subclass thereby tests the first start."""

    overlay = "base"
    machines = 3
    pod_security = "restricted"
    fan_out = "unicast"

    @classmethod
    def setUpClass(cls):
        started = time.monotonic()
        cls.k8s = Kubernetes(images.archive(), machines=cls.machines, pod_security=cls.pod_security)
        print(f"Kubernetes has started, {time.monotonic() - started:.0f} s")
        sh(f"""
            mkdir deploy
            cp -r '{SOURCE / MANIFESTS}' deploy
            rm -f {MANIFESTS}/*/*.key
            hovercraft key new {MANIFESTS}/base/cluster.key
        """)
        try:
            cls.create_pods()
            cls.initialize()
            cls.connect = staticmethod(cls.start_client())
        except AssertionError:
            print(cls.k8s.describe())
            raise
        print(f"the first start has waited for `cluster init`, {time.monotonic() - started:.0f} s")

    @classmethod
    def create_pods(cls):
        cls.k8s.offer_volumes()
        cls.apply()

    @classmethod
    def initialize(cls):
        def is_live(node):
            pod = cls.pod(node)
            return container(pod).get("started") and probe(pod, "/livez") == 200

        for node in 1, 2, 3:
            wait_for(f"node {node} to pass its startup probe", lambda: is_live(node))
        for pod in map(cls.pod, (1, 2, 3)):
            assert probe(pod, "/readyz") == 503 and not is_ready(pod), pod["status"]
        run("hc cluster init --timeout 60")
        cls.wait_until_healthy()
        restarts = [container(pod)["restartCount"] for pod in cls.k8s.pods("hovercraft")]
        assert restarts == [0, 0, 0], f"the nodes have restarted {restarts} times"

    @classmethod
    def start_client(cls):
        """Starts one client for all tests, which has to follow the pods wherever they move."""
        sh(f"hovercraft key client test --cluster {MANIFESTS}/base/cluster.key --out client.key")
        Path("client.toml").write_text(CLIENT.format(fan_out=cls.fan_out))
        return over_http(start_http("client.toml"))

    def describe_state(self):
        return self.k8s.describe()

    @classmethod
    def apply(cls):
        sh(f"kubectl apply -k {MANIFESTS / cls.overlay}")

    @classmethod
    def pod(cls, node):
        return cls.k8s.pod(f"hovercraft-{node}")

    @classmethod
    def wait_until_healthy(cls, count=3):
        def are_available():
            pods = cls.k8s.pods("hovercraft")
            available = cls.k8s.get(STATEFUL_SET)["status"]["availableReplicas"]
            return len(pods) == available == count and all(map(is_ready, pods))

        wait_for(f"{count} available pods", are_available)
        run("hc cluster wait --timeout 120")

    def wait_until_ready(self, app, count=1):
        wait_for(f"{app} to be ready", lambda: sum(map(is_ready, self.k8s.pods(app))) == count)

    def uids(self, *nodes):
        return [self.pod(node)["metadata"]["uid"] for node in nodes]

    def assert_voters(self, *nodes):
        self.wait_until_healthy(len(nodes))
        voters = re.findall(r"^n(\d+)\S* .* voter ", run("hc status"), re.MULTILINE)
        self.assertEqual(tuple(map(int, voters)), nodes)

    def assert_refuses_to_start(self, node):
        """Checks that a removed node exits, also in a new pod with the same volume."""
        name = f"hovercraft-{node}"

        def has_refused():
            status = container(self.pod(node))
            states = [status.get("state", {}), status.get("lastState", {})]
            has_failed = any(state.get("terminated", {}).get("exitCode") for state in states)
            return has_failed and "has been removed from the group" in self.k8s.log(name)

        wait_for(f"{name} to exit", has_refused)
        sh(f"kubectl delete pod {name}")
        wait_for(f"the new {name} to exit", has_refused)
        self.assertFalse(is_ready(self.pod(node)))

    def drill(self):
        self.wait_until_ready("hovercraft-archiver")
        sh("kubectl create job drill --from=cronjob/hovercraft-drill")

        def outcome():
            job = self.k8s.get("/apis/batch/v1/namespaces/default/jobs/drill")["status"]
            return job if job.get("succeeded") or job.get("failed") else None

        self.assertNotIn("failed", wait_for("the drill", outcome))
        sh("kubectl delete job drill")


class EveryOverlay:
    """Tests that the base and each overlay must pass."""

    def test_a_pod_that_loses_its_volume_rejoins(self):
        lost = self.k8s.volume_of("data-hovercraft-2")
        with Writer(self.connect):
            sh("kubectl delete pvc/data-hovercraft-2 pod/hovercraft-2")
            self.assert_voters(1, 2, 3)
        self.assertNotEqual(self.k8s.volume_of("data-hovercraft-2"), lost)

    def restart_with_update(self):
        before = self.uids(1, 2, 3)
        sh("kubectl rollout restart statefulset hovercraft")
        self.assertEqual(sorted(replaced(run(UPDATE))), [1, 2, 3])
        self.assertFalse(set(before) & set(self.uids(1, 2, 3)))


class Base(EveryOverlay, Deployment):
    def image_tag(self):
        return re.search(r"newTag: ([^}]*)", (MANIFESTS / "base/kustomization.yaml").read_text())[1]

    def set_image_tag(self, tag):
        sh(f"sed -i 's/newTag: [^}}]*/newTag: {tag}/' {MANIFESTS}/base/kustomization.yaml")

    def switch_image(self):
        """Names the other of our two images in the manifests, and returns it."""
        self.set_image_tag("0.2.1" if self.image_tag() == "0.2.0" else "0.2.0")
        return f"hovercraft:{self.image_tag()}"

    def assert_image(self, image):
        running = [pod["spec"]["containers"][0]["image"] for pod in self.k8s.pods("hovercraft")]
        self.assertEqual(running, [image] * 3)

    @contextmanager
    def drained(self, node):
        """Evicts a node's pod. Its volume ties it to the machine, so it stays down."""
        machine = self.k8s.machine_of(f"hovercraft-{node}").name
        sh(f"kubectl drain {machine} --pod-selector app.kubernetes.io/name=hovercraft")
        wait_for("a pending pod", lambda: self.pod(node)["status"]["phase"] == "Pending")
        yield
        sh(f"kubectl uncordon {machine}")

    @contextmanager
    def kubelet_frozen(self, node):
        """Makes Kubernetes consider a pod not ready, although its node keeps running and voting."""
        machine = self.k8s.machine_of(f"hovercraft-{node}")
        machine.sh("kill -STOP $(pidof kubelet)")
        wait_for("the node controller to notice", lambda: not is_ready(self.pod(node)))
        yield
        machine.sh("kill -CONT $(pidof kubelet)")
        wait_for("the machine to be back", lambda: is_ready(self.pod(node)))

    def test_nodes_run_without_privileges(self):
        self.assertIn("violates PodSecurity", refusal("kubectl run root --image busybox:1.37.0"))
        machine = self.k8s.machine_of("hovercraft-1")
        pid = machine.sh("pgrep --full '^/usr/bin/hovercraft node'")
        process = machine.sh(f"cat /proc/{pid}/{{status,mounts}}")
        for line in r"Uid:(\s65532){4}", r"CapBnd:\s0+", r"NoNewPrivs:\s1", r"\S+ / \S+ ro,.*":
            self.assertRegex(process, f"(?m)^{line}$")

    def test_an_update_replaces_the_leader_last(self):
        with Writer(self.connect):
            run("hc cluster transfer 1")
            image = self.switch_image()
            self.assertEqual(replaced(run(recipe("Update"))), [2, 3, 1])
        self.assert_image(image)

    def test_an_update_waits_for_a_pod_that_is_down_and_resumes(self):
        with Writer(self.connect):
            before = self.uids(2, 3)
            with self.drained(1):
                image = self.switch_image()
                self.apply()
                self.assertIn("2 of 3 pods are ready", refusal(IMPATIENT_UPDATE))
            self.wait_until_healthy()
            self.assertEqual(self.uids(2, 3), before)
            run("hc cluster transfer 2")
            self.assertEqual(replaced(run(UPDATE)), [3, 2])
        self.assert_image(image)

    def test_a_bad_update_stops_after_one_pod_and_rolls_back(self):
        good = self.image_tag()
        with Writer(self.connect):
            self.set_image_tag("missing")
            self.apply()
            output = refusal(IMPATIENT_UPDATE)
            self.assertIn("To roll back, apply the previous manifests", output)
            self.assertEqual(len(replaced(output)), 1, output)
            self.set_image_tag(good)
            self.assertEqual(replaced(run(recipe("Update"))), replaced(output))
        self.assert_image(f"hovercraft:{good}")

    def test_an_update_obeys_can_stop_for_every_running_pod(self):
        with Writer(self.connect):
            # Two voters are ready, but neither can stop.
            run("""
                hc cluster remove 3
                kubectl scale statefulset hovercraft --replicas=2
                hc cluster transfer 1
            """)
            self.wait_until_healthy(2)
            before = self.uids(1, 2)
            sh("kubectl set env statefulset hovercraft OUTDATED=yes")
            self.assertIn("hovercraft-2 cannot be stopped safely", refusal(UPDATE))
            with self.kubelet_frozen(2):
                self.assertIn("hovercraft-2 cannot be stopped safely", refusal(UPDATE))
            self.assertEqual(self.uids(1, 2), before)

            sh("""
                kubectl set env statefulset hovercraft OUTDATED-
                kubectl scale statefulset hovercraft --replicas=3
            """)
            # Node 3 is back with the data that it had when it was removed.
            self.assert_refuses_to_start(3)
            run(recipe("Shrink", block=1))
            self.assert_voters(1, 2, 3)

    def test_the_budget_allows_one_eviction_at_a_time(self):
        metadata = {"name": "hovercraft-3"}
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
        path = "/api/v1/namespaces/default/pods/hovercraft-3/eviction"
        with Writer(self.connect):
            run("hc cluster transfer 2")
            with self.drained(2):
                output = refusal(f"kubectl create --raw {path} -f - <<<'{json.dumps(eviction)}'")
                self.assertIn("disruption budget", output)
            self.wait_until_healthy()

    def test_all_pods_start_at_once(self):
        with Writer(self.connect, may_fail=True):
            sh("kubectl delete pod hovercraft-{1,2,3}")
            self.wait_until_healthy()

    def test_replacing_pods_fails_no_call(self):
        seconds = []
        with Writer(self.connect):
            for count in range(REPLACEMENTS):
                node = count % 3 + 1
                run(f"hc cluster can-stop {node}; kubectl delete pod hovercraft-{node}")
                wait_for(f"node {node} to be ready", lambda: is_ready(self.pod(node)))
                self.assertEqual(container(self.pod(node))["restartCount"], 0)
                seconds.append(seconds_until_ready(self.pod(node)))
            self.wait_until_healthy()
        print(f"    seconds from a container's start until it was ready: {sorted(seconds)}")
        print(f"    median {statistics.median(seconds):g} s; the goal is at most 10 s")

    def test_a_restore_undoes_a_write(self):
        with Writer(self.connect):
            run("hc kv set greeting saved")
            self.drill()
        saved = run("hc kv scan")
        # These writes are lost by design.
        run("hc kv set greeting mistake")
        with Writer(self.connect):
            self.replay_until_before("mistake")

        self.assertIn("stop the nodes first", refusal(f"{MANIFESTS}/restore before"))
        sh("kubectl scale statefulset hovercraft --replicas=0")
        self.assert_damaged_backup_is_refused()
        # An empty volume is restored like any other.
        sh(f"rm -r {self.k8s.volume_of('data-hovercraft-2')}/*")
        run(recipe("Restore"))
        self.wait_until_healthy()
        self.assertEqual(run("hc kv scan"), saved)
        self.assertTrue(list(self.k8s.volume_of("data-hovercraft-1").glob("before-restore-*")))

        # An idle client may only learn of the restore during its next call, which then fails.
        with Writer(self.connect, connections=1, may_fail=True):
            pass

        archive = self.k8s.volume_of("hovercraft-backups") / "archive"
        with Writer(self.connect):
            wait_for("the new cluster's archive", lambda: len(list(archive.glob("*/"))) == 2)
            self.drill()

    def replay_until_before(self, value):
        """Fetches the archive, and turns the state before a write into the backup `before`."""
        archive = self.k8s.volume_of("hovercraft-backups") / "archive"
        wait_for("the archiver", lambda: sh(f"grep -rl --include='*.log' {value} {archive}"))
        sh(f"{MANIFESTS}/fetch-archive")
        source = f"archive --key {MANIFESTS}/base/cluster.key"
        first = json.loads(sh(f"hovercraft cluster log {source} --json"))["ranges"][-1]["first"]
        write = sh(f"hovercraft cluster log {source} --since {first + 1} | grep {value}")
        until = json.loads(write)["entry"] - 1
        sh(f"hovercraft cluster replay {source} --until {until} --out before")

    def assert_damaged_backup_is_refused(self):
        sh("cp -r before damaged; truncate --size=-1 damaged/*.snapshot")
        self.assertRegex(refusal(f"{MANIFESTS}/restore damaged"), r"error: .*\.snapshot")
        self.assertTrue((self.k8s.volume_of("data-hovercraft-1") / "node-1").is_dir())


class Resizing(Deployment):
    machines = 5

    def test_three_to_five_to_three_to_five_nodes(self):
        with Writer(self.connect):
            run(recipe("Grow"))
            self.assert_voters(1, 2, 3, 4, 5)
            # The removal then has to move the leadership too.
            run("hc cluster transfer 5")
            run(recipe("Shrink"))
            self.assert_voters(1, 2, 3)
            run(recipe("Grow"))
            self.assert_voters(1, 2, 3, 4, 5)

            # `join = true` must not bring a removed node back while it has its data.
            run("hc cluster remove 5")
            self.assert_refuses_to_start(5)
            sh("kubectl delete pvc/data-hovercraft-5 pod/hovercraft-5")
            self.assert_voters(1, 2, 3, 4, 5)


class Rotation(Deployment):
    """These tests have a cluster of their own, because its archive will need two keys."""

    def test_a_binary_is_checked_against_the_archive(self):
        self.wait_until_ready("hovercraft-archiver")
        run(f"rm -rf archive newest\n{recipe('Update', 1)}")

    def test_the_key_is_rotated(self):
        first_steps, last_step = recipe("Rotate the key"), recipe("Rotate the key", 1)
        function = re.search(r"^rotate\(\) {.*^}", first_steps, re.MULTILINE | re.DOTALL)[0]
        sh("cp client.key outdated.key")
        sh("sed s/client.key/outdated.key/ client.toml >outdated.toml")

        with Writer(self.connect):
            run(first_steps)
            # The server of the writers reloads this file.
            sh(f"""
                hovercraft key client test --cluster {MANIFESTS}/base/cluster.key --out new.key
                mv new.key client.key
            """)
            sh("hovercraft kv incr visits --config outdated.toml --timeout 60")
            run(f"{function}\n{last_step}")
            self.drill()
        refusal("hovercraft kv incr visits --config outdated.toml")


class HostNetwork(EveryOverlay, Deployment):
    overlay = "host-network"
    pod_security = "privileged"
    fan_out = "auto"

    def test_an_update_keeps_multicast(self):
        with Writer(self.connect):
            self.restart_with_update()
            wait_for("multicast", lambda: "gets copies" not in run("hc status"))
        for pod in self.k8s.pods("hovercraft"):
            self.assertEqual(pod["status"]["podIP"], pod["status"]["hostIP"])


class Redis(EveryOverlay, Deployment):
    overlay = "redis"
    front_ends = [f"hovercraft-redis-{number}" for number in (1, 2, 3)]

    @classmethod
    def create_pods(cls):
        sh(f"""
            cd {MANIFESTS}
            hovercraft key client redis --cluster base/cluster.key --out redis/redis.key
            printf %s "$(openssl rand -hex 16)" >redis/password.key
        """)
        cls.password = (MANIFESTS / "redis/password.key").read_text()
        cls.k8s.start_kube_proxy()
        # Without volumes, the nodes' pods stay pending, so their names don't exist.
        cls.apply()
        for name in cls.front_ends:
            wait_for(f"{name} to miss a name", lambda: "hovercraft-1" in cls.k8s.log(name))
        # A front end must outlast its liveness probe, which gives up after 60 s.
        time.sleep(70)
        cls.k8s.offer_volumes()

    @classmethod
    def start_client(cls):
        connect = over_redis(("hovercraft-redis", 6379), cls.password)
        for name in cls.front_ends:
            wait_for(f"{name} to be ready", lambda: is_ready(cls.k8s.pod(name)))
        wait_for("the Service", connect)
        return connect

    def redis_cli(self, host, command):
        return sh(f"kubectl exec hovercraft-redis-1 -- redis-cli -e -h {host} {command}")

    def test_front_ends_have_waited_for_the_nodes(self):
        restarts = [container(self.k8s.pod(name))["restartCount"] for name in self.front_ends]
        self.assertEqual(restarts, [0, 0, 0])

    def test_sentinels_name_the_same_front_end(self):
        def masters():
            command = "sentinel get-master-addr-by-name mymaster"
            return {self.redis_cli(f"{it}.hovercraft-sentinel", command) for it in self.front_ends}

        (master,) = wait_for("one master", lambda: len(named := masters()) == 1 and named)
        address, port = master.split()
        self.assertIn(address, [it["status"]["podIP"] for it in self.k8s.pods("hovercraft-redis")])
        with Writer(over_redis((address, int(port)), self.password)):
            pass

    def test_an_update_and_a_drill(self):
        with Writer(self.connect):
            self.restart_with_update()
            self.drill()
