"""Network namespaces on a bridge of the kernel. The router of tests/faults/namespaces would take more CPU than a server does."""

import subprocess

from network import enter, namespace

UNUSED_MAC = "02:00:00:00:00:00"


def ip(commands, host=None):
    where = ["-netns", namespace(host)] if host else []
    subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Bridge:
    """Creates one namespace per host, and moves the calling thread into the last."""

    def __init__(self, hosts):
        self.ips = {host: f"10.94.0.{number}" for number, host in enumerate(hosts, 1)}
        ip(["link add switch up type bridge"])
        for host, address in self.ips.items():
            ip([f"netns add {namespace(host)}"])
            ip([f"link add to-{host} up master switch type veth peer name eth0 netns {namespace(host)}"])
            ip([f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up"], host)
        with open(f"/run/netns/{namespace(hosts[-1])}") as last:
            enter(last)

    def cut(self, source, destination):
        """Silently loses the packets in one direction, by sending them to a hardware address that no host has."""
        ip([f"neighbour replace {self.ips[destination]} lladdr {UNUSED_MAC} dev eth0 nud permanent"], source)

    def repair(self, source, destination):
        ip([f"neighbour delete {self.ips[destination]} dev eth0"], source)
