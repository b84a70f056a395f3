"""Makes generated requests obey the rules that relate two fields, which the OpenAPI document states only in prose."""

import schemathesis


@schemathesis.hook
def before_call(_context, case, _kwargs):
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    query = case.query or {}
    takes_cursor = case.path.endswith(("/inbox", "/inbox/retained"))
    if takes_cursor and "registration" not in query and ("after" in query or "from" in query):
        case.query = {**query, "registration": 1}
    body = case.body if isinstance(case.body, dict) else {}
    for message in [body, *body.get("messages", [])]:
        if message.get("delay_ms") is not None:
            message.pop("deliver_at", None)
