# Uses event streams, WebSockets and CloudEvents through the usual Python and Node.js libraries.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python httpx==0.28.1 httpx-sse==0.4.3 websockets==17.4 cloudevents==2.2.0
need_node eventsource@4.1.1 ws@8.23.4
cp tests/interop/http-libraries/* "$work"

# The last test of each program stops its server, to see how the streams end.
start_cluster 1
CLUSTER_PID=${pids[cluster]} python3 "$work/libraries.py"
start_cluster 1
CLUSTER_PID=${pids[cluster]} node --test-reporter spec "$work/libraries.test.mjs"
