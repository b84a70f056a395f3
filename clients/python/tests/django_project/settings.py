import os
from typing import Any

SECRET_KEY = "test"
INSTALLED_APPS = ["django_project"]
DATABASES = {
    alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("TEST_DATABASE", ":memory:")}
    for alias in ["default", "other"]
}
TASKS: dict[str, Any] = {
    "default": {
        "BACKEND": "restante.django.RestanteBackend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"QUEUE_SETTINGS": {"default": {"max_attempts": 3, "backoff": 0.01}}},
    }
}
