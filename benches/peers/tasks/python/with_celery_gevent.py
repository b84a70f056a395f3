"""Celery on Redis, with the pool `gevent`, whose acks overlap."""

import sys

from gevent import monkey

if sys.argv[1] == "worker":
    monkey.patch_all()

from with_celery import main  # noqa: E402

main("--pool=gevent", "--concurrency=16")
