# An unchanged Celery with Flower loses no confirmed task over AMQP when the leader, a worker's server and a worker are killed.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program ip iproute2
need_python --constraint tests/applications/amqp/requirements.txt celery flower
TMPDIR=$work isolated sh -ec 'ip link set lo up; python3 tests/applications/amqp/frameworks.py celery'
