"""A project that takes the variable parts of its settings from the environment variable SETTINGS."""

import json
import os

given = json.loads(os.environ["SETTINGS"])

SECRET_KEY = "test"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "postgres"}}
DATABASES["default"].update(given.pop("database"))
TASKS = {"default": {"BACKEND": "restante.django.RestanteBackend", "OPTIONS": {"OUTBOX": True, **given.pop("options")}}}
INSTALLED_APPS = ["django.contrib.contenttypes"]

if given.pop("tenants", False):
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    TENANT_APPS = ["django.contrib.contenttypes"]
    INSTALLED_APPS = SHARED_APPS = ["django_tenants", "shop", *TENANT_APPS]
    TENANT_MODEL = "shop.Tenant"
    TENANT_DOMAIN_MODEL = "shop.Domain"

globals().update(given)
