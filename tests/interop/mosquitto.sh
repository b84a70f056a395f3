# Clients observe the same in random MQTT sessions with Mosquitto and with three servers, except for known differences.
# Generated ACL files allow the same in Mosquitto and after their import.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
PATH=$PATH:/usr/sbin
need_program python3
need_program mosquitto
start_cluster 3

python3 tests/interop/mqtt/differential.py --seeds 0..60 --mosquitto "$(command -v mosquitto)"
python3 tests/interop/mqtt/acl.py --seeds 0..8
