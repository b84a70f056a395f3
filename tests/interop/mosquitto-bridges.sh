# Bridges to and from Mosquitto, in MQTT 5 and 3.1.1, through cuts, kills and rejections, with TLS, and imported from its configuration.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
PATH=$PATH:/usr/sbin
need_program python3
need_program openssl
need_program mosquitto

python3 tests/interop/mqtt/bridges.py --verbose
