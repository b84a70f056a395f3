"""Uses the client that openapi-python-client generates."""

import datetime
import importlib
import os
import pkgutil

import restante_api
from restante_api import AuthenticatedClient
from restante_api import models as m
from restante_api.api.auth import check_permission, create_ticket, get_identity
from restante_api.api.clients import register_client
from restante_api.api.cluster import status
from restante_api.api.inbox import ack, get_inbox, get_message
from restante_api.api.leases import ack_lease, receive
from restante_api.api.messages import send_message
from restante_api.api.namespaces import create_namespace, list_namespaces
from restante_api.api.queues import create_queue, send_to_queue
from restante_api.api.roles import create_role
from restante_api.api.tokens import create_token, revoke_token
from restante_api.api.users import create_user

for module in pkgutil.walk_packages(restante_api.__path__, "restante_api."):
    importlib.import_module(module.name)


def connect(token):
    return AuthenticatedClient(os.environ["RESTANTE_URL"], token=token, raise_on_unexpected_status=True, timeout=60)


def ok(operation, *path, **arguments):
    result = operation.sync(*path, **arguments)
    assert not isinstance(result, m.Problem), result
    return result


admin = connect(os.environ["ADMIN_TOKEN"])
assert isinstance(ok(status, client=admin).time, datetime.datetime)
ok(create_namespace, client=admin, body=m.CreateNamespaceRequest(name="py"))
assert "py" in [namespace.name for namespace in ok(list_namespaces, client=admin).namespaces]
ok(create_queue, "py.jobs", client=admin, body=m.QueueSettingsRequest(max_attempts=3))
ok(create_role, client=admin, body=m.CreateRoleRequest(name="py", permissions=["send queue:py.jobs", "consume queue:py.jobs"]))
ok(create_user, client=admin, body=m.CreateUserRequest(name="py", roles=["py"]))
token = ok(create_token, client=admin, body=m.CreateTokenRequest(user="py"))

worker = connect(token.token)
assert ok(get_identity, client=worker).user == "py"
assert ok(check_permission, client=worker, permission="send queue:py.jobs").allowed
assert isinstance(ok(create_ticket, client=worker).expires_at, datetime.datetime)

job = {"resize": 17, "tags": ["a", None]}
for _ in range(2):
    assert ok(send_to_queue, "py.jobs", client=worker, body=job, idempotency_key="job-1").offset == 1
[leased] = ok(receive, "py.jobs", client=worker, body=m.ReceiveRequest(max_messages=10), wait=30).messages
assert (leased.payload_json, leased.headers["content-type"]) == (job, "application/json")
assert isinstance(leased.timestamp, datetime.datetime)
assert ok(ack_lease, leased.lease, client=worker).status == m.LeaseStatus.ACKED

assert isinstance(ok(register_client, client=admin, body=m.RegisterRequest(name="py/bob")).last_seen, datetime.datetime)
denied = send_message.sync(client=worker, body=m.Message(to="py/bob", payload="hello"))
assert (denied.status, denied.code) == (403, "permission_denied"), denied
assert send_message.sync(client=admin, body=m.Message(to="py/bob", payload="hello", priority=9)).field == "priority"

ok(send_message, client=admin, body=m.Message(to="py/bob", payload_base64="/wA="))
ok(send_message, client=admin, body=m.Message.from_dict({**leased.to_dict(), "to": "py/bob"}))
inbox = ok(get_inbox, "py/bob", client=admin)
assert (inbox.messages[1].payload, inbox.messages[1].headers) == (leased.payload, leased.headers)
assert ok(get_message, "py/bob", 1, client=admin, registration=inbox.registration).payload.read() == b"\xff\0"
assert ok(ack, "py/bob", client=admin, body=inbox.ack).acked == 2

ok(revoke_token, token.id, client=admin)
assert get_identity.sync(client=worker).status == 401
print("ok: the generated Python client")
