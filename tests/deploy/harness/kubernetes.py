"""A real Kubernetes in the sandbox, on which a test can deploy any image."""

import http.client
import json
import os
import ssl
from pathlib import Path

from . import sandbox
from .host import Host
from .paths import SHARED, WORK
from .shell import sh, spawn, wait_for

KUBECONFIG = SHARED / "kubeconfig"
API_PORT = 6443
TOKEN = "admin"
PODS = "10.67.0.0/16"
SERVICES = "10.96.0.0/24"
# A released volume is never bound again, so this limits how many claims a class can delete.
VOLUME_SIZES = ["10Gi"] * 8 + ["100Gi"]

# kubeadm configures the same 30 s. A replaced pod's name keeps its old address for that long.
COREFILE = f"""
cluster.local:53 {{
    bind {sandbox.ADDRESS}
    kubernetes cluster.local {{
        kubeconfig {KUBECONFIG} test
        ttl 30
    }}
    cache 30
}}
.:53 {{
    bind {sandbox.ADDRESS}
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
"""

RESOLV_CONF = f"""
nameserver {sandbox.ADDRESS}
search default.svc.cluster.local svc.cluster.local cluster.local
options ndots:5
"""

CONTAINERD = """
version = 2
root = "/disk/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [sandbox.ADDRESS],
    "clusterDomain": "cluster.local",
    # The kernel and the disk aren't the kubelet's own, so it must neither tune nor judge them.
    "protectKernelDefaults": True,
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
}


class Kubernetes:
    """A control plane with CoreDNS in the sandbox, and a kubelet with containerd on each machine.

    `images` is a `docker save` archive in SHARED, which must include `pause:1`. Afterwards,
    `kubectl` works in the sandbox, and the sandbox resolves names and reaches pods as a pod in the
    `default` namespace would. That namespace enforces the `pod_security` standard.

    Claims stay pending until you call `offer_volumes`, and a Service's cluster IP works only after
    `start_kube_proxy`.
    """

    def __init__(self, images, *, machines=3, pod_security="restricted"):
        self.machines = {}
        self._images = Path("/shared") / Path(images).relative_to(SHARED)
        self._start_control_plane()
        self._start_dns()
        sh(f"kubectl label namespace default pod-security.kubernetes.io/enforce={pod_security}")
        self.add_machines(machines)

    def add_machines(self, count):
        """Adds machines, named m1, m2 and so on, in three zones."""
        first = len(self.machines) + 1
        for number in range(first, first + count):
            self.machines[f"m{number}"] = self._boot_machine(number)

        def can_run_pods():
            nodes = self.get("/api/v1/nodes")["items"]
            usable = [it for it in nodes if is_ready(it) and not it["spec"].get("taints")]
            return len(usable) == len(self.machines)

        wait_for("the kubelets", can_run_pods)

    def offer_volumes(self):
        """Offers empty local volumes on every machine, in the default storage class."""
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": "local",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        volumes = [
            local_volume(machine, f"{machine.name}-{index}", size)
            for machine in self.machines.values()
            for index, size in enumerate(VOLUME_SIZES)
        ]
        objects = {"apiVersion": "v1", "kind": "List", "items": [storage_class, *volumes]}
        sh("kubectl apply -f -", input=json.dumps(objects))

    def start_kube_proxy(self):
        """Makes cluster IPs work, in pods and in the sandbox."""
        for machine in self.machines.values():
            # The zeros keep it from tuning connection tracking, which is partly global.
            machine.sh(f"""
                kube-proxy --kubeconfig /shared/kubeconfig --cluster-cidr {PODS} --oom-score-adj 0 \
                    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 \
                    --conntrack-tcp-timeout-close-wait 0 &>/disk/kube-proxy.log &
            """)
        for name, machine in self.machines.items():
            wait_for(f"kube-proxy on {name}", lambda: machine.sh("curl -f localhost:10256/healthz"))
        sh(f"ip route add {SERVICES} via {self.machines['m1'].address}")

    def get(self, path):
        """Reads from the API. Polling with kubectl would take much of the machine's CPU time."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        api = http.client.HTTPSConnection(sandbox.ADDRESS, API_PORT, timeout=60, context=context)
        try:
            api.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
            response = api.getresponse()
            if response.status != 200:
                raise OSError(f"GET {path}: {response.status} {response.read()[:200]}")
            body = response.read().decode()
            return json.loads(body) if "json" in response.getheader("Content-Type", "") else body
        finally:
            api.close()

    def pod(self, name):
        return self.get(f"/api/v1/namespaces/default/pods/{name}")

    def pods(self, app):
        """Returns the pods whose `app.kubernetes.io/name` label is `app`."""
        query = f"labelSelector=app.kubernetes.io/name={app}"
        return self.get(f"/api/v1/namespaces/default/pods?{query}")["items"]

    def log(self, pod):
        return self.get(f"/api/v1/namespaces/default/pods/{pod}/log")

    def machine_of(self, pod):
        return self.machines[self.pod(pod)["spec"]["nodeName"]]

    def volume_of(self, claim):
        """Returns the directory that holds a claim's files."""
        path = f"/api/v1/namespaces/default/persistentvolumeclaims/{claim}"
        volume = self.get(path)["spec"]["volumeName"]
        return self.machines[volume.split("-")[0]].disk / volume

    def describe(self):
        """Returns the pods, the latest events and the end of each pod's log."""
        return sh("""
            set +e
            kubectl get nodes,pods,pvc -o wide
            kubectl get events --sort-by .lastTimestamp | tail -n 20 | cut -c -300
            for pod in $(kubectl get pods -o name); do
                echo "==> $pod <=="
                kubectl logs --all-containers --tail 15 "$pod" 2>&1 | cut -c -400
            done
            true
        """)

    def _start_control_plane(self):
        server = f"https://{sandbox.ADDRESS}:{API_PORT}"
        cluster = {"server": server, "insecure-skip-tls-verify": True}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
        }
        KUBECONFIG.write_text(json.dumps(kubeconfig))
        os.environ["KUBECONFIG"] = str(KUBECONFIG)
        sh(f"""
            # The sandbox routes between the machines' pods. These sysctls belong to its network.
            sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.{{all,lan}}.send_redirects=0
            openssl genrsa -out accounts.key 2048
            echo {TOKEN},admin,1,system:masters >tokens
        """)
        # /run is in memory, so etcd doesn't compete with the pods for the disk.
        spawn("etcd", "etcd --data-dir /run/etcd --log-level error".split())
        spawn("kube-apiserver", f"""
            kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates
            --advertise-address {sandbox.ADDRESS} --secure-port {API_PORT} --token-auth-file tokens
            --service-cluster-ip-range {SERVICES} --kubelet-preferred-address-types InternalIP
            --service-account-issuer test --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key
        """.split())
        wait_for("the API server", lambda: self.get("/readyz"))
        wait_for("the namespace", lambda: self.get("/api/v1/namespaces/default"))
        options = ["--kubeconfig", KUBECONFIG, "--leader-elect=false", "--secure-port=0"]
        for name in "kube-controller-manager", "kube-scheduler":
            spawn(name, [name, *options])

    def _start_dns(self):
        (WORK / "Corefile").write_text(COREFILE)
        spawn("coredns", ["coredns"])
        (WORK / "resolv.conf").write_text(RESOLV_CONF)
        # With systemd-resolved, the file is a link into /run, which is empty in the sandbox.
        sh("""
            file=$(realpath --canonicalize-missing /etc/resolv.conf)
            [[ $file != /run/* ]] || install -D /dev/null "$file"
            mount --bind resolv.conf "$file"
        """)

    def _boot_machine(self, number):
        machine = Host(f"m{number}", number)
        subnet = f"10.67.{number}.0/24"
        sh(f"ip route add {subnet} via {machine.address}")
        addresses = {"type": "host-local", "subnet": subnet, "routes": [{"dst": "0.0.0.0/0"}]}
        # Like most overlay networks, this one has a reduced MTU and carries no multicast.
        plugin = {"type": "ptp", "mtu": 1450, "ipam": addresses}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [plugin]}
        machine.write("/etc/cni/net.d/pods.conflist", json.dumps(network))
        machine.write("/etc/containerd/config.toml", CONTAINERD)
        machine.write("/etc/kubelet.json", json.dumps(KUBELET))
        machine.boot(f"""
            # A kubelet insists on reading the kernel's log, which a host isn't allowed to see.
            mkfifo /dev/kmsg
            exec 3<>/dev/kmsg
            containerd --log-level warn &
            until ctr --namespace k8s.io images import {self._images}; do sleep 1; done
            kubelet --config /etc/kubelet.json --kubeconfig /shared/kubeconfig \
                --root-dir /disk/kubelet --node-ip {machine.address} \
                --node-labels topology.kubernetes.io/zone=z{number % 3} &
            wait
        """)
        return machine


def local_volume(machine, name, size):
    """Creates a directory that looks like a new file system, and returns its PersistentVolume.

    The kubelet applies `fsGroup` to it, as it does to a cloud disk. Nothing enforces its size.
    """
    (machine.disk / name / "lost+found").mkdir(parents=True, exist_ok=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "local": {"path": f"/disk/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }


def condition(resource, kind):
    """Returns a condition of a pod, machine or job if it is true, and otherwise None."""
    conditions = resource["status"].get("conditions", [])
    return next((it for it in conditions if (it["type"], it["status"]) == (kind, "True")), None)


def is_ready(resource):
    """Returns whether a pod or machine is ready, and isn't being deleted."""
    return bool(condition(resource, "Ready")) and "deletionTimestamp" not in resource["metadata"]
