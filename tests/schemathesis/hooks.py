"""Makes generated requests obey the rules that the OpenAPI document states only in prose, such as those that relate two
fields, and keeps them from locking out the administrator who sends them."""

import os

import schemathesis

DESTINATIONS = ("to", "queue", "topic", "all")
RAW_PARAMETERS = ("from", *DESTINATIONS, "key", "priority", "mandatory", "ttl_ms", "delay_ms")
STARTS = ("bookmark", "time", "offset", "start")
# By path parameter: what the run depends on, and a harmless replacement.
PROTECTED = {
    "user": ("admin", "alice"),
    "namespace": ("default", "shop"),
    "id": (os.environ["ADMIN_TOKEN_ID"], "0" * 16),
}


def keep_first(fields, exclusive):
    """Removes all but the first of some fields that exclude each other."""
    for name in [name for name in exclusive if fields.get(name) is not None][1:]:
        del fields[name]


def protect(case):
    """Redirects a change to the administrator, its token or the quotas of its namespace."""
    parameters = case.path_parameters or {}
    for name, (value, replacement) in PROTECTED.items():
        if case.method != "GET" and str(parameters.get(name)).lower() == value:
            parameters[name] = replacement


@schemathesis.hook
def before_call(_context, case, _kwargs):
    protect(case)
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    query = dict(case.query or {})
    takes_cursor = case.path.endswith(("/inbox", "/inbox/retained"))
    if takes_cursor and ("after" in query or "from" in query):
        query.setdefault("registration", 1)
    if case.path == "/v1/scheduled" and case.method == "DELETE":
        query.setdefault("all", "clients")
    # The document describes only JSON messages, which exclude the parameters of a raw payload.
    if case.method in ("POST", "PUT") and case.path.endswith(("/messages", "/{sequence}")):
        query = {name: value for name, value in query.items() if name not in RAW_PARAMETERS}
    keep_first(query, DESTINATIONS)
    keep_first(query, STARTS)
    case.query = query
    body = case.body if isinstance(case.body, dict) else {}
    keep_first(body, STARTS)
    if body.get("action") not in (None, "retry"):
        body.pop("delay_ms", None)
    for message in [body, *body.get("messages", []), *body.get("send", [])]:
        keep_first(message, ("delay_ms", "deliver_at"))
