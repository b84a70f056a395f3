#!/usr/bin/env bash
# Causes standstills over all protocols at once, beside work that only looks like one. `restante status` must report each standstill
# with its true cause, its advice must end it without a loss, and nothing else may be reported.
# SCENARIOS selects some by their names, separated by spaces.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
build_python_client
need_python --constraint tests/applications/amqp/requirements.txt --constraint clients/python/requirements-dev.txt \
    celery dramatiq pika paho-mqtt==2.2.0 "$work"/packages/*.whl
# pip keeps an installed package of the same version.
need_python --force-reinstall --no-index --no-deps "$work"/packages/*.whl

python3 -B tests/interop/drill/main.py "$work" ${SCENARIOS:-}
