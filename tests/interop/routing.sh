# With pika, paho-mqtt, the CLI and plain HTTP, a message from each protocol reaches a consumer on each. Rules of one protocol that
# protect the others are checked with the same clients.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python paho-mqtt==2.2.0 pika==1.5.2
ADMIN_TOKEN=rst_$(printf '%064d' 1)
export ADMIN_TOKEN
start_cluster 1

python3 tests/interop/routing/protocols.py
