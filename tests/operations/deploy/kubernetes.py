"""A Kubernetes cluster with a real control plane, and stand-ins for the kubelet, the cluster's DNS and kube-proxy.

etcd, the API server, the controller manager and the scheduler are the real programs. A pod is a network namespace with a
new address, in which the binary runs in a chroot with the user, volumes, variables, probes and hooks of its spec. There is no
container runtime, so seccomp profiles and resource limits are not applied.

This must run in network, mount and PID namespaces of its own, as `tests/operations/deploy/run` arranges.
"""

import base64
import collections
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import shutil
import socket
import ssl
import subprocess
import threading
import time
import traceback

from common import run, wait_until

GATEWAY = "10.95.0.1"
NODES = 5
VOLUMES = 20
# How long DNS and Services keep answering with outdated addresses.
DNS_LAG_SECONDS = 4
SERVICE_LAG_SECONDS = 1
UNVERIFIED = ssl._create_unverified_context()


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def request(host, port, tls, method, path, body=None, headers=None, timeout=10):
    """Returns the status and the body of an HTTP response, or `None` and the error."""
    if tls:
        connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=tls)
    else:
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
    with contextlib.closing(connection):
        try:
            headers = {"Content-Type": "application/json", **(headers or {})}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return None, repr(error)


def api(path, method="GET", body=None):
    """Returns the API server's answer, or `None` if the request failed."""
    headers = {"Authorization": "Bearer admin"}
    if method == "PATCH":
        headers["Content-Type"] = "application/merge-patch+json"
    status, text = request(GATEWAY, 6443, UNVERIFIED, method, path, body, headers)
    return json.loads(text) if status in (200, 201) else None


class Kubernetes:
    def __init__(self, work, binary):
        self.work = work
        self.binary = binary
        # Every pod that has been started, by uid.
        self.pods = {}
        self._addresses = (f"10.95.0.{number}" for number in itertools.count(10))
        # The recent states of the Services' endpoints, each with its time.
        self._history = collections.deque([(0, {})], maxlen=100)
        self._set_up_network()
        self._start_control_plane()
        spawn(self._serve_dns)
        spawn(self._watch)

    def _set_up_network(self):
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        commands = f"link set lo up\nlink add br0 type bridge\naddress add {GATEWAY}/24 dev br0\nlink set br0 up\n"
        # Without a fixed address, the bridge would take that of a pod, and change it when the pod goes.
        run("ip", "-batch", "-", input=commands + "link set br0 address 02:00:00:00:00:01\n")
        search = "default.svc.cluster.local svc.cluster.local cluster.local"
        (self.work / "resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")
        run("mount", "--bind", self.work / "resolv.conf", "/etc/resolv.conf")

    def _start_control_plane(self):
        work = self.work
        config = self.work / "kubeconfig"
        run("openssl", "genrsa", "-out", work / "accounts.key")
        (work / "tokens.csv").write_text("admin,admin,1,system:masters\n")
        cluster = {"server": f"https://{GATEWAY}:6443", "insecure-skip-tls-verify": True}
        config.write_text(
            json.dumps(
                {
                    "apiVersion": "v1",
                    "kind": "Config",
                    "current-context": "test",
                    "clusters": [{"name": "test", "cluster": cluster}],
                    "users": [{"name": "test", "user": {"token": "admin"}}],
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                }
            )
        )
        config.chmod(0o600)
        os.environ.update(KUBECONFIG=str(config), KUBECACHEDIR=str(work / "cache"), no_proxy="*", NO_PROXY="*")

        def start(command):
            with open(work / f"{command.split()[0]}.log", "w") as log:
                subprocess.Popen(command.split(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=work)

        start(
            "etcd --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379"
            " --listen-peer-urls=http://127.0.0.1:2380"
        )
        start(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={GATEWAY} --cert-dir=certs"
            " --token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=test"
            " --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"
            " --disable-admission-plugins=TaintNodesByCondition"
        )
        wait_until("the API server is up", lambda: api("/api/v1/namespaces/default"))
        common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        start(f"kube-scheduler {common}")
        start(
            f"kube-controller-manager {common} --controllers=statefulset,endpointslice,disruption,serviceaccount,"
            "garbagecollector,persistentvolume-binder,pvc-protection"
        )
        for name in (f"node-{number}" for number in range(NODES)):
            status = {
                "capacity": {"cpu": "8", "memory": "32Gi", "pods": "100"},
                "conditions": [{"type": "Ready", "status": "True"}],
            }
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            assert api("/api/v1/nodes", "POST", {"metadata": metadata, "status": status})
        for name in (f"volume-{number}" for number in range(VOLUMES)):
            spec = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": f"{work}/{name}"},
            }
            assert api("/api/v1/persistentvolumes", "POST", {"metadata": {"name": name}, "spec": spec})

    def _watch(self):
        proxied = set()
        while True:
            for spec in (api("/api/v1/pods") or {}).get("items", []):
                uid = spec["metadata"]["uid"]
                if uid not in self.pods and "nodeName" in spec["spec"]:
                    self.pods[uid] = Pod(self, spec, next(self._addresses))
                if uid in self.pods:
                    self.pods[uid].spec = spec
            slices = api("/apis/discovery.k8s.io/v1/endpointslices")
            services = api("/api/v1/services")
            if slices and services:
                state = {item["metadata"]["name"]: (item["spec"], []) for item in services["items"]}
                for item in slices["items"]:
                    _, endpoints = state.get(item["metadata"]["labels"]["kubernetes.io/service-name"], (None, []))
                    ready = [one for one in item.get("endpoints") or [] if one["conditions"]["ready"]]
                    endpoints += [(one.get("hostname"), one["addresses"][0], item["ports"][0]["port"]) for one in ready]
                self._history.append((time.monotonic(), state))
                for name, (spec, _) in state.items():
                    if spec["clusterIP"] not in proxied | {"None"}:
                        proxied.add(spec["clusterIP"])
                        run("ip", "address", "add", f"{spec['clusterIP']}/32", "dev", "lo")
                        spawn(
                            self._serve_service,
                            name,
                            socket.create_server((spec["clusterIP"], spec["ports"][0]["port"])),
                        )
            time.sleep(0.4)

    def _services(self, lag):
        return next((state for at, state in reversed(list(self._history)) if at < time.monotonic() - lag), {})

    def _serve_dns(self):
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        server.bind((GATEWAY, 53))
        while True:
            query, client = server.recvfrom(512)
            labels = []
            at = 12
            while query[at]:
                labels.append(query[at + 1 : at + 1 + query[at]].decode())
                at += 1 + query[at]
            records = {}
            for service, (spec, endpoints) in self._services(DNS_LAG_SECONDS).items():
                if spec["clusterIP"] == "None":
                    records |= {f"{host}.{service}": address for host, address, _ in endpoints}
                else:
                    records[service] = spec["clusterIP"]
            name, suffix, _ = ".".join(labels).partition(".default.svc.cluster.local")
            address = records.get(name) if suffix else None
            has_answer = bool(address) and query[at + 1 : at + 3] == b"\0\1"
            header = query[:2] + bytes([0x85, 0x80 if address else 0x83, 0, 1, 0, has_answer, 0, 0, 0, 0])
            answer = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(address) if has_answer else b""
            server.sendto(header + query[12 : at + 5] + answer, client)

    def _serve_service(self, name, listener):
        def copy(source, target):
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    target.sendall(data)
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_WR)

        def forward(client):
            with client, contextlib.suppress(OSError, LookupError):
                _, address, port = random.choice(self._services(SERVICE_LAG_SECONDS)[name][1])
                with socket.create_connection((address, port), timeout=2) as server:
                    server.settimeout(None)
                    spawn(copy, client, server)
                    copy(server, client)

        while True:
            spawn(forward, listener.accept()[0])

    def running(self):
        """The pods that exist, by name."""
        return {pod.name: pod for pod in list(self.pods.values()) if not pod.is_gone}


class Pod:
    """Runs one pod, as a kubelet would. All pods are in the namespace `default`."""

    def __init__(self, cluster, spec, address):
        self.spec = spec
        self.address = address
        self.name = spec["metadata"]["name"]
        self.is_ready = False
        self.is_gone = False
        self.process = None
        self.exit_codes = []
        self._binary = cluster.binary
        self._folder = cluster.work / f"{self.name}-{address}"
        self._work = cluster.work
        self._netns = f"pod{address.split('.')[-1]}"
        self._secrets = {}
        (self._container,) = spec["spec"]["containers"]
        self._security = spec["spec"]["securityContext"]
        self.log = self._folder / "log"
        spawn(self._live)

    def command(self, *arguments):
        """The command line that runs the image's program in this pod."""
        root = self._folder / "root"
        user = "{runAsUser}:{runAsGroup}".format(**self._security)
        mounts = [f"mount --bind -o {mode} {source} {root}{path}" for source, path, mode in self._mounts]
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        chroot = [shutil.which("chroot"), f"--userspec={user}", f"--groups={self._security['fsGroup']}", root]
        script = " && ".join([*mounts, 'exec "$@"'])
        return [
            "ip",
            "netns",
            "exec",
            self._netns,
            "sh",
            "-c",
            script,
            "sh",
            "env",
            "-i",
            *variables,
            *chroot,
            "/restante",
            *arguments,
        ]

    def _live(self):
        try:
            self._create()
            while not self._is_deleted():
                self._run_container()
                time.sleep(1)
            run("ip", "link", "delete", self._netns)
            run("ip", "netns", "delete", self._netns)
            self.is_gone = True
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.spec["metadata"]["uid"]}}
            api(f"/api/v1/namespaces/default/pods/{self.name}", "DELETE", options)
        except BaseException:
            traceback.print_exc()
            os._exit(1)

    def _is_deleted(self):
        return "deletionTimestamp" in self.spec["metadata"]

    def _get(self, kind, name):
        return wait_until(f"{kind}/{name} exists", lambda: api(f"/api/v1/namespaces/default/{kind}/{name}"))

    def _create(self):
        netns = self._netns
        root = self._folder / "root"
        run("ip", "netns", "add", netns)
        run("ip", "link", "add", netns, "up", "master", "br0", "type", "veth", "peer", "eth0", "netns", netns)
        commands = f"link set lo up\naddress add {self.address}/24 dev eth0\nlink set eth0 up\nroute add default via {GATEWAY}\n"
        run("ip", "-netns", netns, "-batch", "-", input=commands)
        # A development build is linked dynamically, so it borrows this machine's libraries.
        libraries = re.findall(r"/\S+", run("ldd", self._binary, check=False).stdout)
        self._mounts = [(library, library, "ro") for library in libraries] + [("/proc", "/proc", "rw")]
        self._mounts += [(self._binary, "/restante", "ro"), (self._work / "resolv.conf", "/etc/resolv.conf", "ro")]
        # Every container runtime provides these. A statically linked build reads its random numbers from them.
        self._mounts += [(device, device, "rw") for device in ("/dev/random", "/dev/urandom")]
        volumes = {volume["name"]: volume for volume in self.spec["spec"]["volumes"]}
        for mount in self._container["volumeMounts"]:
            volume = volumes[mount["name"]]
            source = self._folder / mount["name"]
            if claim := volume.get("persistentVolumeClaim"):
                source = self._work / self._get("persistentvolumeclaims", claim["claimName"])["spec"]["volumeName"]
                (source / "lost+found").mkdir(parents=True, exist_ok=True)
                os.chown(source, 0, self._security["fsGroup"])
                source.chmod(0o2775)
            else:
                source.mkdir(parents=True)
                self._secrets[source] = volume["secret"]
            self._mounts.append((source, mount["mountPath"], "ro" if mount.get("readOnly") else "rw"))
        self._write_secrets()
        for source, path, _ in self._mounts:
            target = root / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir() if os.path.isdir(source) else target.touch()
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")

    def _write_secrets(self):
        """Writes each Secret volume, and switches to a new version by replacing a link, as the kubelet does."""
        for folder, volume in self._secrets.items():
            secret = api(f"/api/v1/namespaces/default/secrets/{volume['secretName']}")
            if not secret or (version := folder / f"..{secret['metadata']['resourceVersion']}").exists():
                continue
            version.mkdir()
            for key in [item["key"] for item in volume.get("items", [])] or secret["data"]:
                (version / key).write_bytes(base64.b64decode(secret["data"][key]))
                os.chown(version / key, 0, self._security["fsGroup"])
                (version / key).chmod(volume["defaultMode"])
                if not (folder / key).is_symlink():
                    (folder / key).symlink_to(f"..data/{key}")
            (folder / "..new").symlink_to(version.name)
            (folder / "..new").rename(folder / "..data")

    def _read_environment(self):
        environment = {}
        for variable in self._container["env"]:
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = self.spec["metadata"][source["fieldRef"]["fieldPath"].removeprefix("metadata.")]
            elif reference := source.get("configMapKeyRef"):
                value = self._get("configmaps", reference["name"])["data"][reference["key"]]
            elif reference := source.get("secretKeyRef"):
                value = base64.b64decode(self._get("secrets", reference["name"])["data"][reference["key"]]).decode()
            else:
                value = re.sub(r"\$\((\w+)\)", lambda found: environment.get(found[1], found[0]), variable["value"])
            environment[variable["name"]] = value
        return environment

    def _run_container(self):
        self._environment = self._read_environment()
        with open(self.log, "a") as log:
            command = [str(word) for word in self.command(*self._container["args"])]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._report(False)
        probes = ["startupProbe"]
        due = collections.Counter()
        failures = collections.Counter()
        while self.process.poll() is None and not self._is_deleted():
            for name in [name for name in probes if due[name] <= time.monotonic()]:
                probe = self._container[name]
                due[name] = time.monotonic() + probe["periodSeconds"]
                failures[name] = 0 if self._passes(probe) else failures[name] + 1
                has_failed = failures[name] >= probe["failureThreshold"]
                if name == "readinessProbe":
                    self._report(failures[name] == 0 or self.is_ready and not has_failed)
                    self._write_secrets()
                elif has_failed:
                    self.process.kill()
                elif failures[name] == 0:
                    probes = ["readinessProbe", "livenessProbe"]
            time.sleep(0.1)
        self._report(False)
        if self.process.poll() is None:
            time.sleep(self._container["lifecycle"]["preStop"]["sleep"]["seconds"])
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(self.spec["spec"]["terminationGracePeriodSeconds"])
            self.process.kill()
        self.exit_codes.append(self.process.wait())

    def _passes(self, probe):
        get = probe["httpGet"]
        port = next(port["containerPort"] for port in self._container["ports"] if port["name"] == get["port"])
        tls = UNVERIFIED if get["scheme"] == "HTTPS" else None
        return request(self.address, port, tls, "GET", get["path"], timeout=probe["timeoutSeconds"])[0] == 200

    def _report(self, is_ready):
        self.is_ready = is_ready
        conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": "2000-01-01T00:00:00Z"}]
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": conditions}
        api(f"/api/v1/namespaces/default/pods/{self.name}/status", "PATCH", {"status": status})
