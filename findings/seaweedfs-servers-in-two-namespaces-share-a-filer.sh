#!/usr/bin/env bash
# Two servers of SeaweedFS 4.18 with the same ports are not independent, although each has its own data directory and its own network
# namespace. The parts of `weed server` reach each other through Unix sockets in /tmp, which are named only after their ports.
# If the second server's S3 gateway starts before its filer has replaced the socket, it connects to the first server's filer, and the two
# list the same buckets. That happened in two of three starts, so this script tries up to eight times.
#
# Output seen: the second server lists ['first']
#
# Needs micromamba, Python 3, iproute2 and user namespaces. It does not run beside another SeaweedFS, which it would disturb.
set -euo pipefail
! pgrep -x weed >/dev/null || { echo "stop the running SeaweedFS first" >&2; exit 2; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge seaweedfs=4.18
python3 -m pip install --quiet --disable-pip-version-check --target "$work" boto3==1.40.0
cat >check.py <<'PYTHON'
import os
import subprocess
import sys
import time

import boto3

os.environ.update(AWS_ACCESS_KEY_ID="example", AWS_SECRET_ACCESS_KEY="not-a-secret")
s3 = boto3.client("s3", endpoint_url="http://127.0.0.1:8333", region_name="us-east-1")


def retry(request):
    for _ in range(20):
        try:
            return request()
        except Exception:  # SeaweedFS fails in several ways while it starts.
            time.sleep(1)
    return request()


name = sys.argv[1]
os.mkdir(name)
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
subprocess.Popen(["env/bin/weed", "server", f"-dir={name}", "-ip=127.0.0.1", "-s3"], stderr=open(f"{name}.log", "w"))
if name == "first":
    retry(lambda: s3.create_bucket(Bucket="first"))
    sys.exit(subprocess.run(["unshare", "--net", sys.executable, "check.py", "second"]).returncode)
else:
    seen = [bucket["Name"] for bucket in retry(s3.list_buckets)["Buckets"]]
    print(f"the second server lists {seen}")
    sys.exit(seen != ["first"])
PYTHON
for _ in $(seq 8); do
    rm -rf first second
    if unshare --map-root-user --net --pid --fork --kill-child --mount-proc python3 check.py first; then exit 0; fi
done
exit 1
