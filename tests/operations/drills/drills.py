"""The drills of the backup guides. Needs a network namespace of its own: `drills.py FOLDER STORE ROUTE`.

Each drill continues with the cluster that the one before has left.
"""

import json
import os
import signal
import subprocess
import sys
from datetime import datetime, timezone
from pathlib import Path

import boto3
from programs import Group, expect, fails, ok, restante, start_cluster
from proxy import Proxy

FOLDER, STORE, ROUTE = sys.argv[1:]
PORT = 8333
USER = "restante"
SECRET = "not-a-secret"
STORES = {
    "seaweedfs": f"weed server -dir=objects -ip=127.0.0.1 -s3 -s3.port={PORT} -master.volumeSizeLimitMB=64 -volume.max=64",
    "minio": f"minio server objects --address 127.0.0.1:{PORT}",
}
EVENTS = [f"{number:06} {os.urandom(1000).hex()}" for number in range(1000)]
JOBS = [f"job {number}" for number in range(100)]


def query(*arguments, **variables):
    return json.loads(ok(*arguments, "--json", **variables))


def status(**variables):
    return json.loads(restante("status", "--json", **variables).stdout)


def payloads(*arguments, **variables):
    return [json.loads(line)["payload"] for line in ok(*arguments, "--json", **variables).splitlines()]


def create_buckets():
    try:
        for bucket in {"first", "second"} - {entry["Name"] for entry in s3.list_buckets()["Buckets"]}:
            s3.create_bucket(Bucket=bucket)
        return s3.put_object(Bucket="first", Key="unrelated", Body=b"kept")
    except Exception:  # The stores fail in several ways while they start.
        return False


def objects(bucket, prefix):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix)
    return sorted(entry["Key"] for page in pages for entry in page.get("Contents", []))


def listed(cluster_id):
    return next((entry for entry in query("object-store", "list")["clusters"] if entry["cluster"] == cluster_id), {})


def wait_for_backup():
    """Waits until the store has all that the cluster has applied, and returns the cluster's id."""
    now = status()
    applied = max(server["applied_index"] for server in now["servers"])
    periods = lambda: listed(now["cluster"]).get("restorable", [])
    expect("the backup is current", lambda: any(period["to_index"] >= applied for period in periods()))
    return now["cluster"]


def send_jobs(jobs):
    ok("queue", "send", "jobs", "--lines", "--key", "k", "--priority", "2", "--header", "task=mail", text="\n".join(jobs))


def assert_complete(**variables):
    assert payloads("queue", "peek", "jobs", "--count", "1000", **variables) == JOBS
    assert payloads("replay", "events", **variables) == EVENTS


def set_up():
    ok("object-store", "create-key", "store.key")
    os.environ["RESTANTE_ENCRYPTION_KEY"] = os.path.abspath("store.key")
    fails("denied access", "object-store", "list", AWS_SECRET_ACCESS_KEY="wrong")
    cluster = start_cluster("production")
    ok("topic", "retain", "events")
    ok("publish", "events", "--lines", text="\n".join(EVENTS))
    ok("queue", "create", "jobs")
    send_jobs(JOBS)
    expect("the topic is tiered", lambda: query("topic", "show", "events")["log"]["tiered_messages"] == len(EVENTS))
    wait_for_backup()
    return cluster


def recover_one_queue_from_a_paused_copy(cluster):
    ok("queue", "create", "ticks")
    ok("schedule", "create", "tick", "--every", "1s", "--queue", "ticks", "tick")
    before = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
    ok("schedule", "delete", "tick")
    ok("queue", "purge", "jobs", "--yes")
    origin = wait_for_backup()

    staging = {"RESTANTE_SERVERS": "127.0.0.1:7090", "RESTANTE_OBJECT_STORE": "s3://first/staging"}
    ok("object-store", "copy-topics", "--to", "s3://first/staging")
    ok("restore", "--paused", "--at", before, "--data", "staging", "--for", "a")
    copy = start_cluster("staging", **staging)
    ticks = lambda: query("queue", "show", "ticks", **staging)["stats"]["ready"]
    ticks_at_start = ticks()
    assert_complete(**staging)
    ok("export", "--queue", "jobs", "jobs.jsonl", **staging)
    assert [query("import", "jobs.jsonl")["imported"] for _ in range(2)] == [len(JOBS), 0]
    job = query("queue", "peek", "jobs", "--count", "1")
    assert (job["key"], job["priority"], job["headers"]["task"]) == ("k", 2, "mail"), job
    origins = lambda: [entry["origin"] for entry in query("object-store", "list", **staging)["clusters"]]
    expect("the copy is listed with its origin", lambda: any(it and it["cluster"] == origin for it in origins()))
    assert ticks() == ticks_at_start
    ok("resume", **staging)
    expect("the copy's schedule runs", lambda: ticks() > ticks_at_start)
    copy.stop(*copy.names)
    return cluster


def lose_all_servers_and_interrupt_the_restore(cluster):
    origin = wait_for_backup()
    cluster.kill(*cluster.names)
    restore = ["restore", "--data", "second", "--for", "a,b,c"]
    interrupted = Group("restante", *restore)
    while not any(files for _, _, files in os.walk("second")):
        assert interrupted.process.poll() is None, "the restore has failed"
    interrupted.signal(signal.SIGKILL)
    interrupted.process.wait()
    ok(*restore)
    cluster = start_cluster("second")
    assert listed(wait_for_backup())["origin"]["cluster"] == origin
    return cluster


def stop_cleanly_and_restore_the_restore(cluster):
    origin = wait_for_backup()
    JOBS.append("the last job before the stop")
    send_jobs(JOBS[-1:])
    cluster.stop(*cluster.names)
    ok("restore", "--cluster-id", origin, "--data", "third", "--for", "a,b,c")
    return start_cluster("third")


def change_the_key(cluster):
    cluster_id = wait_for_backup()
    Path("old.key").write_text(Path("store.key").read_text())
    ok("object-store", "create-key", "new.key")
    for order in (["old.key", "new.key"], ["new.key", "old.key"]):
        cluster.stop(*cluster.names)
        Path("store.key").write_text("".join(Path(name).read_text() for name in order))
        cluster = start_cluster("third")
        JOBS.append(f"encrypted with {order[0]}")
        send_jobs(JOBS[-1:])
        wait_for_backup()
    assert restante("object-store", "verify", "--cluster-id", cluster_id, "--encryption-key", "old.key").returncode == 7
    return cluster


def move_to_another_bucket(cluster):
    cluster.stop(*cluster.names)
    for key in objects("first", "production/"):
        s3.put_object(Bucket="second", Key=key, Body=s3.get_object(Bucket="first", Key=key)["Body"].read())
        s3.delete_object(Bucket="first", Key=key)
    os.environ["RESTANTE_OBJECT_STORE"] = "s3://second/production"
    ok("object-store", "verify")
    return start_cluster("third")


def restore_past_a_damaged_snapshot(cluster):
    origin = wait_for_backup()
    cluster.stop(*cluster.names)
    newest = objects("second", f"production/{origin}/snapshots/")[-1]
    s3.put_object(Bucket="second", Key=newest, Body=s3.get_object(Bucket="second", Key=newest)["Body"].read()[:-1])
    assert restante("object-store", "verify", "--cluster-id", origin).returncode == 7
    ok("restore", "--cluster-id", origin, "--data", "fourth", "--for", "a,b,c")
    return start_cluster("fourth")


def upload_one_object_for_40_seconds(cluster):
    cluster_id = wait_for_backup()
    usual = proxy.bytes_per_second
    proxy.bytes_per_second = 75_000
    Path("large").write_bytes(os.urandom(3_000_000))
    ok("queue", "send", "ticks", "--file", "large")
    listing = lambda: s3.list_objects_v2(Bucket="second", Prefix=f"production/{cluster_id}/log/").get("Contents", [])
    expect("the object is stored", lambda: any(entry["Size"] > 3_000_000 for entry in listing()))
    proxy.bytes_per_second = usual
    return cluster


os.chdir(FOLDER)
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
direct = f"http://127.0.0.1:{PORT}"
proxy = Proxy(PORT)
os.environ.update(
    AWS_ACCESS_KEY_ID=USER,
    AWS_SECRET_ACCESS_KEY=SECRET,
    AWS_REGION="us-east-1",
    RESTANTE_OBJECT_STORE="s3://first/production",
    RESTANTE_OBJECT_STORE_ENDPOINT={"direct": direct, "proxy": proxy.url}[ROUTE],
    # SeaweedFS has port 8080.
    RESTANTE_SERVERS="127.0.0.1:7080,127.0.0.1:7081,127.0.0.1:7082",
)
os.mkdir("objects")
Group(*STORES[STORE].split(), HOME=FOLDER, MINIO_ROOT_USER=USER, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off")
s3 = boto3.client("s3", endpoint_url=direct, region_name="us-east-1")
expect("the buckets exist", create_buckets)

current = set_up()
for drill in [
    recover_one_queue_from_a_paused_copy,
    lose_all_servers_and_interrupt_the_restore,
    stop_cleanly_and_restore_the_restore,
    change_the_key,
    move_to_another_bucket,
    restore_past_a_damaged_snapshot,
    *([upload_one_object_for_40_seconds] if ROUTE == "proxy" else []),
]:
    print(f"drill: {drill.__name__.replace('_', ' ')}", flush=True)
    current = drill(current)
    assert_complete()
ok("object-store", "verify", "--cluster-id", wait_for_backup())
if ROUTE == "proxy":
    print(f"requests by fault: {dict(proxy.counts)}")
