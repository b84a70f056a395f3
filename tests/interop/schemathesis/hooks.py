"""Makes generated requests obey the rules that the OpenAPI document states only in prose, such as those that relate two
fields, and keeps them from locking out the administrator who sends them."""

import os
from urllib.parse import unquote

import schemathesis

DESTINATIONS = ("to", "queue", "topic", "all")
RAW_PARAMETERS = ("from", "key", "group", "priority", "mandatory", "ttl_ms", "delay_ms", "deliver_at", "keep_headers")
UNIQUE_PARAMETERS = ("unique", "unique_until", "debounce", "max_wait_ms")
RELATIONS = ("unique", "debounce", "wait", "awaited_by")
PAYLOADS = ("payload_base64", "payload_json", "payload")
RESULTS = ("result_base64", "result_json", "result")
# Their body is a JSON message, unless the query names a destination.
MESSAGE_ROUTES = ("/v1/messages", "/v1/requests", "/v1/producers/{producer}/{sequence}")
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


def remove(fields, names):
    for name in names:
        fields.pop(name, None)


def fix_debounce(message, debounce):
    """Gives a debounced job no delivery instant, and a maximum wait of at least its delay."""
    message.pop("deliver_at", None)
    if debounce.get("max_wait_ms") is not None:
        debounce["max_wait_ms"] = max(int(debounce["max_wait_ms"]), int(message.get("delay_ms") or 0))


def fix_unique_parameters(query, is_job):
    """Keeps the parameters of either a unique or a debounced raw payload, if that is sent to a queue."""
    if not is_job or "unique" not in query:
        remove(query, UNIQUE_PARAMETERS[:2])
    if not is_job or "unique" in query or "debounce" not in query:
        remove(query, UNIQUE_PARAMETERS[2:])
    else:
        fix_debounce(query, query)


def fix_relations(message, are_allowed):
    """Keeps the relations of a JSON message that fit its destination and each other."""
    if not (are_allowed and isinstance(message.get("to"), dict) and "queue" in message["to"]):
        remove(message, RELATIONS)
    if message.get("unique") or message.get("debounce"):
        keep_first(message, RELATIONS)
    if message.get("debounce"):
        fix_debounce(message, message["debounce"])
    if wait := message.get("wait"):
        wait["depends_on"] = list({job["id"]: job for job in wait.get("depends_on", [])}.values())
        if wait.get("is_barrier"):
            remove(message, ("delay_ms", "deliver_at"))


def fix_filter(conditions, has_action):
    """Gives a filter of jobs a period that is not empty, texts of at most 256 bytes, and a state that its action changes."""
    keep_first(conditions, ("since", "until"))
    for name in ("error", "text", "group", "key"):
        if conditions.get(name):
            conditions[name] = conditions[name][:64]
    if conditions.get("states"):
        conditions["states"] = [state for state in conditions["states"] if state != "forgotten"] + ["retrying", "in_flight"]
    if has_action and conditions.get("state"):
        conditions["state"] += ",retrying,in_flight"


def protect(case):
    """Redirects a change to the administrator, its token or the quotas of its namespace."""
    # This change is harmless, and schemathesis would take a redirected name for that of the namespace that it has just created.
    if (case.method, case.path) == ("PATCH", "/v1/namespaces/{namespace}"):
        return
    parameters = case.path_parameters or {}
    for name, (value, replacement) in PROTECTED.items():
        if case.method != "GET" and str(parameters.get(name)).lower() == value:
            parameters[name] = replacement


@schemathesis.hook
def before_call(_context, case, _kwargs):
    protect(case)
    if case.meta is None:
        return
    if not case.meta.generation.mode.is_positive:
        # A destination in the query would turn an invalid JSON message into a valid raw payload.
        has_invalid_query = any(place == "query" and not it.mode.is_positive for place, it in case.meta.components.items())
        if case.path in MESSAGE_ROUTES and not has_invalid_query and any(name in (case.query or {}) for name in DESTINATIONS):
            case.query = {name: value for name, value in case.query.items() if name not in DESTINATIONS}
        return
    # An inferred link puts the name of a release, from the field `release`, where the path takes its id.
    if isinstance((case.path_parameters or {}).get("release"), str):
        case.path_parameters["release"] = 1
    query = dict(case.query or {})
    takes_cursor = case.path.endswith(("/inbox", "/inbox/retained"))
    if takes_cursor and ("after" in query or "from" in query):
        query.setdefault("registration", 1)
    if case.path == "/v1/users/{user}/objects":
        # Only the server can make a valid one.
        query.pop("after", None)
    if case.path == "/v1/delayed" and case.method == "DELETE":
        query.setdefault("all", "clients")
    if case.path in MESSAGE_ROUTES and not any(name in query for name in DESTINATIONS):
        query = {name: value for name, value in query.items() if name not in RAW_PARAMETERS}
    keep_first(query, ("delay_ms", "deliver_at"))
    keep_first(query, DESTINATIONS)
    keep_first(query, STARTS)
    if case.path.endswith("/pauses"):
        query.setdefault("group", "acme")
        keep_first(query, ("task", "group"))
    if case.path == "/v1/history":
        keep_first(query, ("scope", "queue", "topic", "client"))
    fix_unique_parameters(query, "queue" in query or case.path.startswith("/v1/queues/"))
    if case.path.endswith(("/jobs", "/job-counts")):
        fix_filter(query, "action" in query)
    case.query = query
    if case.path.endswith("/hand-over"):
        # Its `to` names another user, and not the recipient of a message.
        if case.body["to"] == unquote(str(case.path_parameters["user"])):
            case.body["to"] = "a" if case.body["to"] != "a" else "b"
        return
    if case.path.endswith("}/messages"):
        return
    body = case.body if isinstance(case.body, dict) else {}
    keep_first(body, STARTS)
    if case.path.endswith("/job-actions"):
        keep_first(body, ("jobs", "filter"))
        if not body.get("jobs"):
            body["filter"] = body.get("filter") or {}
            fix_filter(body["filter"], True)
    if body.get("action") == "postpone":
        body["delay_ms"] = body.get("delay_ms") or 1
    elif body.get("action") not in (None, "retry"):
        body.pop("delay_ms", None)
    if case.path.endswith("/nack"):
        for name, action in (("max_attempts", "retry"), ("build", "decline")):
            if (body.get("action") or "retry") != action:
                body.pop(name, None)
    if case.path == "/v1/leases/ack" and not 1 <= len(body.get("leases", []) + body.get("results", [])) <= 1000:
        body.update(leases=["1-1"], results=body.get("results", [])[:999])
    for ack in [body, *body.get("results", [])]:
        for name in [name for name in RESULTS if name in ack][1:]:
            del ack[name]
    for message in [body, *body.get("messages", []), *body.get("send", [])]:
        keep_first(message, ("delay_ms", "deliver_at"))
        if "to" in message and not case.path.endswith("/redrive"):
            fix_relations(message, "send" not in body and case.path != "/v1/requests")
            message.setdefault("payload", "")
            for name in [name for name in PAYLOADS if name in message][1:]:
                del message[name]
