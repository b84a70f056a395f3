"""Five servers with TLS and authentication, each with a network namespace and a volume of its own, their object store,
and the edge: a second secured cluster of one server, to which they are bridged."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import boto3
import harness
from harness import NETWORK_ERRORS, Failure
from runner import Program, on_host

SERVERS = "abcde"
# A restart hides a leak, so these two run from the first fault to the restore. In the calm phase, the first one leads.
LONG_LIVED = "ab"
MORTAL = "cde"
EDGE = "edge"
VOLUME_BYTES = 512 << 20
# Small caches and short windows fill early, so what still grows afterwards is a leak.
SETTINGS = """
    --memory-limit 64MiB --checkpoint-interval-bytes 8MiB --segment 1MiB --max-payload 256KiB --disk-reserve 128MiB
    --local-topic-bytes 2MiB --backup-retention 15m --scrub-period 5m --idempotency-window 10m --producer-idle-timeout 5m
"""


def remote_flag(name, cluster):
    """Returns the argument with which a server can dial another `harness.Cluster`, once the token file exists."""
    urls = ",".join(f"url=restantes://{address}" for address in cluster.addresses.values())
    return f"--remote=name={name},{urls},ca-file={cluster.ca},token-file={os.path.abspath(f'{name}.token')}"


class Site:
    """One of the two clusters. A subclass sets these attributes.

    Attributes:
        servers: Its `harness.Cluster`.
        admin: The variables with which the CLI acts as its administrator.
    """

    @property
    def location(self):
        return {"RESTANTE_SERVERS": self.servers.servers, "RESTANTE_CA": str(self.servers.ca)}

    def cli(self, arguments, release="new"):
        """Runs a command as the administrator, and returns its output."""
        command = [f"{release}/restante", *shlex.split(arguments)]
        ran = subprocess.run(command, env=os.environ | self.admin, capture_output=True, text=True, timeout=900)
        with open(self.runner.log("commands"), "a") as log:
            log.write(f"$ {' '.join(command)}\n{ran.stdout}{ran.stderr}\n")
        if ran.returncode != 0:
            raise Failure(f"`restante {arguments}` exited with {ran.returncode}: {ran.stderr.strip()}")
        return ran.stdout

    def query(self, arguments):
        return json.loads(self.cli(f"{arguments} --json"))

    def _start(self, name):
        self.servers[name].log = self.runner.log(name)
        self.servers[name].wrapper = on_host(name)

        def spawn():
            self.servers.restart(name)
            return self.servers.processes[name]

        self.runner.programs[name] = Program(spawn)


class Edge(Site):
    name = EDGE

    def __init__(self, runner, network, center):
        self.runner = runner
        addresses = {EDGE: f"{network.ips[EDGE]}:8080"}
        self.servers = harness.Cluster(
            [EDGE], addresses=addresses, binary="new/restante", directory=Path(EDGE), secure=True
        )
        self.servers[EDGE].arguments = [
            *SETTINGS.replace("--backup-retention 15m", "").split(),
            remote_flag("center", center),
        ]
        self.admin = self.servers.client_variables | {"RESTANTE_TIMEOUT": "60s"}

    def start(self):
        self._start(EDGE)
        self.servers.wait_until_ready()


class Cluster(Site):
    name = "center"

    def __init__(self, runner, network):
        self.runner = runner
        self.network = network
        self.era = "original"
        addresses = {name: f"{network.ips[name]}:8080" for name in SERVERS}
        self.servers = harness.Cluster(
            SERVERS, addresses=addresses, binary="old/restante", directory=Path(), secure=True
        )
        self.servers.run("object-store", "create-key", "store.key")
        self.edge = Edge(runner, network, self.servers)
        self._store = {
            "RESTANTE_OBJECT_STORE": "s3://soak/cluster",
            "RESTANTE_OBJECT_STORE_ENDPOINT": f"http://{network.ips['store']}:8333",
            "RESTANTE_ENCRYPTION_KEY": "store.key",
        }
        self.admin = self.servers.client_variables | self._store | {"RESTANTE_TIMEOUT": "60s"}
        for name in SERVERS:
            self._mount_volume(name)
        self._start_store()

    def _mount_volume(self, name):
        with open(f"{name}.img", "wb") as image:
            image.truncate(VOLUME_BYTES)
        self.volume(name).mkdir(parents=True)
        subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", image.name], check=True)
        subprocess.run(["mount", "-o", "loop", image.name, self.volume(name)], check=True)

    def _start_store(self):
        os.environ.update(AWS_ACCESS_KEY_ID="restante", AWS_SECRET_ACCESS_KEY="not-a-secret", AWS_REGION="us-east-1")
        os.mkdir("objects")
        options = f"-ip={self.network.ips['store']} -s3 -s3.port=8333 -master.volumeSizeLimitMB=256 -volume.max=64"
        # The parts of SeaweedFS reach each other through sockets in /tmp, which are named after their ports. With a shared /tmp,
        # the store of another test would write into this one, although it has its own network namespace.
        self.runner.start("store", f"unshare --mount ./private-tmp weed server -dir=objects {options}", host="store")
        s3 = boto3.client("s3", endpoint_url=self._store["RESTANTE_OBJECT_STORE_ENDPOINT"], region_name="us-east-1")

        def create_bucket():
            try:
                if not s3.list_buckets()["Buckets"]:
                    s3.create_bucket(Bucket="soak")
                return s3.put_object(Bucket="soak", Key="probe", Body=b"probe")
            except Exception:  # SeaweedFS fails in several ways while it starts.
                return False

        self.runner.until("the bucket exists", create_bucket)

    def volume(self, name):
        return Path("volumes", name)

    def data(self, name):
        return self.volume(name) / self.era

    def disk_faults(self, name):
        """Returns the file that controls tests/support/disk_faults.c."""
        return Path(f"{name}.faults")

    def start(self, name, release="new"):
        server = self.servers[name]
        server.binary = f"{release}/restante"
        server.data = self.data(name)
        server.arguments = SETTINGS.split() + ([] if release == "old" else [remote_flag(EDGE, self.edge.servers)])
        faults = {"LD_PRELOAD": os.path.abspath("disk_faults.so"), "DISK_FAULTS": str(self.disk_faults(name))}
        server.variables = self._store | faults
        self._start(name)

    def metrics(self, name):
        """Returns a server's series without the prefix `restante_`, or none if it does not answer."""
        try:
            return self.servers.metrics(name, timeout=3)
        except NETWORK_ERRORS:
            return {}

    def until_metric(self, names, series, condition):
        waiting = list(names)

        def remaining():
            values = {name: self.metrics(name).get(series) for name in waiting}
            waiting[:] = [name for name, value in values.items() if value is None or not condition(value)]
            return [f"{values[name]} on {name}" for name in waiting]

        self.runner.until_none(f"{series} is as expected", remaining)

    def until_caught_up(self, name):
        applied = max(self.metrics(other).get("applied_index", 0) for other in SERVERS)
        self.until_metric([name], "applied_index", lambda index: index >= applied)

    def until_healthy(self):
        self.until_metric(SERVERS, "ready", bool)
        self.until_metric(SERVERS, "voters", lambda voters: voters == len(SERVERS))

    def lead(self, name):
        """Makes a server the leader, and returns its name."""

        def transfer():
            try:
                self.cli(f"server transfer {name}")
                return []
            except Failure as failure:  # It is rejected while the server catches up.
                return [str(failure)]

        self.runner.until_none(f"{name} leads", transfer)
        return name

    def compare_states(self):
        digests = {server["name"]: server.get("digest") for server in self.query("status --digest")["servers"]}
        if None in digests.values() or len(set(digests.values())) != 1:
            raise Failure(f"the servers' states are not shown to be equal: {digests}")
