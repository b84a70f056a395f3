"""Runs servers against SeaweedFS. Needs a network namespace of its own, and gets a folder to work in."""

import json
import os
import signal
import subprocess
import sys
from datetime import datetime, timezone

import boto3
from programs import Group, expect, fails, ok, restante, start_cluster

ENDPOINT = "http://127.0.0.1:8333"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "restante", "AWS_SECRET_ACCESS_KEY": "not-a-secret", "AWS_REGION": "us-east-1"}
# Enough for several objects.
LINES = [f"{number:06} {os.urandom(2000).hex()}" for number in range(5000)]


def create_bucket():
    try:
        s3.create_bucket(Bucket="store")
        return s3.put_object(Bucket="store", Key="unrelated", Body=b"kept")
    except Exception:  # SeaweedFS fails in several ways while it starts.
        return False


def objects(part):
    listing = s3.list_objects_v2(Bucket="store", Prefix="site/one/")
    return sorted(entry["Key"] for entry in listing.get("Contents", []) if part in entry["Key"])


def tiered():
    return json.loads(ok("topic", "show", "orders", "--json"))["log"]["tiered_messages"]


def replayed():
    return [json.loads(line)["payload"] for line in ok("replay", "orders", "--json").splitlines()]


def is_backed_up():
    applied = max(server["applied_index"] for server in json.loads(restante("status", "--json").stdout)["servers"])
    periods = json.loads(ok("object-store", "list", "--json"))["clusters"][0]["restorable"]
    return periods and periods[-1]["to_index"] >= applied


os.chdir(sys.argv[1])
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
os.environ.update(CREDENTIALS, RESTANTE_OBJECT_STORE="s3://store/site/one", RESTANTE_OBJECT_STORE_ENDPOINT=ENDPOINT)
# SeaweedFS has port 8080.
os.environ.update(RESTANTE_SERVERS="127.0.0.1:7080,127.0.0.1:7081,127.0.0.1:7082")
os.mkdir("weed")
weed = Group("weed", "server", "-dir=weed", "-ip=127.0.0.1", "-s3", "-s3.port=8333", "-master.volumeSizeLimitMB=64")
s3 = boto3.client("s3", endpoint_url=ENDPOINT, region_name="us-east-1")
expect("the bucket exists", create_bucket)
ok("object-store", "create-key", "store.key")
os.environ["RESTANTE_ENCRYPTION_KEY"] = os.path.abspath("store.key")

# Without access to the store, the servers cannot tell that it holds no earlier cluster.
ok("prepare", "--new-cluster", "--name", "a", "--data", "old/a")
cluster = start_cluster("old", AWS_SECRET_ACCESS_KEY="wrong")
expect("wrong credentials are reported", lambda: "denied access" in restante("status").stdout)
ok("topic", "retain", "orders")
ok("publish", "orders", "--lines", text="\n".join(LINES[:4000]))
assert tiered() == 0 and replayed() == LINES[:4000]
fails("denied access", "object-store", "list", AWS_SECRET_ACCESS_KEY="wrong")
fails("NoSuchBucket", "object-store", "list", RESTANTE_OBJECT_STORE="s3://absent")
cluster.stop(*cluster.names)

cluster = start_cluster("old")
expect("the topic is tiered", lambda: tiered() == 4000)
weed.signal(signal.SIGSTOP)
ok("publish", "orders", "--lines", text="\n".join(LINES[4000:]))
expect("a store that hangs is reported", lambda: "behind" in restante("status").stdout)
weed.signal(signal.SIGCONT)
expect("the rest is tiered", lambda: tiered() == len(LINES))
assert replayed() == LINES

first = objects("/topics/")[0]
encrypted = s3.get_object(Bucket="store", Key=first)["Body"].read()
plain = subprocess.check_output("age --decrypt --identity store.key | zstd --decompress", input=encrypted, shell=True)
assert plain.startswith(b"RSTOBJ\r\n") and LINES[0].encode() in plain and LINES[0].encode() not in encrypted
ok("backup", "monday.restante")
subprocess.run("age --decrypt --identity store.key --output plain.restante monday.restante", shell=True, check=True)
ok("backup", "--verify", "plain.restante")
print("ok: age decrypts an object and a backup file")

before = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
ok("publish", "unheard", "an entry after that instant")
ok("topic", "purge", "orders", "--yes")
expect("the backup has the purge", is_backed_up)
cluster.kill(*cluster.names)

subprocess.run("age-keygen --output other.key 2>/dev/null && cat other.key store.key >both.key", shell=True, check=True)
restore = ["restore", "--at", before, "--data", "new", "--for", "a,b,c"]
fails("another key", *restore, "--encryption-key", "other.key")
os.environ["RESTANTE_ENCRYPTION_KEY"] = os.path.abspath("both.key")
ok(*restore)
inherited = objects("/topics/")
cluster = start_cluster("new")
assert replayed() == LINES
expect("the restored cluster has its own objects", lambda: len(objects("/topics/")) == 2 * len(inherited))
cluster.stop(*cluster.names)

for key in objects(first.split("/topics/")[1]):
    s3.delete_object(Bucket="store", Key=key)
cluster = start_cluster("new")
fails("the object is missing", "replay", "orders")
expect("the missing object is reported", lambda: "lacks 1 object" in restante("status").stdout)
assert s3.get_object(Bucket="store", Key="unrelated")["Body"].read() == b"kept"
