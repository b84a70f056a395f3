//! The server under test, and the objects that one operation is attempted on.

use mqtt_proto::{QosPid, v5};
use serde_json::{Value, json};

use crate::http::auth::{admin_token, secured_cluster_with};
use crate::protocols::mqtt::client::{Client, message, persistent, pid};
use crate::support::Cluster;
use crate::support::http::{Response, request};

/// The payload of every message in a fixture.
pub const SECRET: &str = "classified";

/// Members of a description that change by themselves, and a producer's next sequence, which a denied send uses up.
/// A subscription is suspended whenever a test takes `subscribe` from its maker. A poller's servers expire.
const VOLATILE: [&str; 12] = [
    "is_active",
    "servers",
    "suspended",
    "next",
    "oldest_age_ms",
    "idle_ms",
    "stalled_ms",
    "last_seen",
    "received_per_minute",
    "acked_per_minute",
    "deliver_at",
    "due",
];

/// One server with authentication, and the users that all fixtures share.
pub struct Server {
    cluster: Cluster,
    pub admin_token: String,
    /// The token of the administrator of the namespace `tenant`.
    pub tenant_token: String,
    /// The token of a user of the default namespace who has the role `app`.
    pub stranger_token: String,
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl Server {
    pub fn start() -> Self {
        let cluster = secured_cluster_with(1, &["--remote", "name=hub,url=restante://127.0.0.1:1,allow=default/*"]).0;
        let admin_token = admin_token().expose().to_owned();
        let mut server = Self { cluster, admin_token, tenant_token: String::new(), stranger_token: String::new() };
        server.admin("POST", "/v1/namespaces", json!({ "name": "tenant" }));
        server.admin("POST", "/v1/users?namespace=tenant", json!({ "name": "root", "roles": ["admin"] }));
        server.tenant_token =
            text(&server.admin("POST", "/v1/tokens?namespace=tenant", json!({ "user": "root" }))["token"]);
        server.admin("POST", "/v1/users", json!({ "name": "stranger", "roles": ["app"] }));
        server.stranger_token = server.create_token("stranger").0;
        server
    }

    pub fn address(&self) -> String {
        self.cluster.address(0)
    }

    pub fn send(&self, token: &str, method: &str, target: &str, body: &Value) -> Response {
        let headers = [("Authorization", &*format!("Bearer {token}")), ("Content-Type", "application/json")];
        let body = (!body.is_null()).then(|| body.to_string());
        request(&self.address(), method, target, &headers, body.as_deref().map(str::as_bytes))
    }

    /// Makes a request that must succeed.
    #[track_caller]
    pub fn call(&self, token: &str, method: &str, target: &str, body: Value) -> Value {
        let response = self.send(token, method, target, &body);
        assert!(response.status < 300, "{method} {target}: {response:?}");
        serde_json::from_str(&response.text).unwrap_or_default()
    }

    #[track_caller]
    pub fn admin(&self, method: &str, target: &str, body: Value) -> Value {
        self.call(&self.admin_token, method, target, body)
    }

    /// Returns a new token and its id.
    pub fn create_token(&self, user: &str) -> (String, String) {
        let created = self.admin("POST", "/v1/tokens", json!({ "user": user }));
        (text(&created["token"]), text(&created["id"]))
    }
}

/// A user, and a client, two queues and a retained topic with messages. The user has a producer for the client, a lease
/// on the first queue and an open cursor. For administration there are a second user with a token, a role and a namespace.
/// An MQTT device has a session, and has set the topic's last value. The administrator has a schedule for the first queue,
/// and an exchange that is bound to the second. The user has a paused bridge into the second queue.
#[derive(Debug, Default)]
pub struct Fixture {
    /// Ends every name, so that fixtures do not meet and no name is part of another.
    suffix: String,
    pub server: String,
    pub token: String,
    /// Another token of the user, to be revoked.
    pub spare_token: String,
    spare_token_id: String,
    /// The id of the second user's token.
    pub token_id: String,
    pub client: String,
    pub registration: u64,
    /// The inbox's epoch: 1 if the user has attached to it, or else 0.
    pub epoch: u64,
    pub producer: u64,
    pub lease: String,
    /// The id of the delayed job in the first queue.
    pub job: u64,
    /// The id of a release that the fixture's user has announced.
    pub release: u64,
    /// The id of the exchange's binding.
    binding: String,
    pub cursor_epoch: u64,
}

impl Fixture {
    /// A fixture that exists on no server, for listing operations.
    pub fn placeholder() -> Self {
        let token_id = "0".repeat(16);
        let lease = "1-1".to_owned();
        Self { server: "a".to_owned(), client: "client".to_owned(), token_id, lease, ..Self::default() }
    }

    pub fn create(server: &Server, number: usize, attaches: bool) -> Self {
        let mut it = Self { suffix: format!("-{number:03}"), server: server.cluster.name(0), ..Self::default() };
        it.client = it.fill("{name}");
        let filled = |it: &Self, body: Value| serde_json::from_str(&it.fill(&body.to_string())).expect("JSON");
        let admin = |it: &Self, method, target, body| server.admin(method, &it.fill(target), filled(it, body));
        admin(&it, "POST", "/v1/roles", json!({ "name": "{me}", "permissions": it.permissions_without("") }));
        admin(&it, "POST", "/v1/users", json!({ "name": "{me}", "roles": ["{me}"] }));
        admin(&it, "POST", "/v1/roles", json!({ "name": "{role}", "permissions": ["send queue:x"] }));
        admin(&it, "POST", "/v1/users", json!({ "name": "{user}" }));
        admin(&it, "POST", "/v1/namespaces", json!({ "name": "{namespace}" }));
        it.token = server.create_token(&it.fill("{me}")).0;
        (it.spare_token, it.spare_token_id) = server.create_token(&it.fill("{me}"));
        it.token_id = server.create_token(&it.fill("{user}")).1;

        let login = v5::Connect { password: Some(it.token.clone().into()), ..persistent(&it.fill("{device}")) };
        let mut device = Client::connect(&server.address(), &login, false);
        device.publish_packet(v5::Publish {
            retain: true,
            ..message(QosPid::Level1(pid(1)), &it.fill("{topic}"), SECRET)
        });
        device.disconnect();

        let user = |it: &Self, method, target, body| server.call(&it.token, method, &it.fill(target), filled(it, body));
        let number = |value: Value, member: &str| value[member].as_u64().expect("a number");
        it.registration = number(user(&it, "POST", "/v1/clients", json!({ "name": "{name}" })), "registration");
        user(&it, "PUT", "/v1/queues/{queue}", json!({ "lease_ms": 3_600_000 }));
        user(&it, "PUT", "/v1/queues/{target}", Value::Null);
        user(&it, "PUT", "/v1/topics/{topic}/retention", Value::Null);
        let queue = json!({ "queue": "{queue}" });
        let topic = json!({ "topic": "{topic}" });
        let mut messages = [json!("{name}"), queue.clone(), queue.clone(), topic, queue];
        messages.iter_mut().for_each(|to| *to = json!({ "to": to, "payload": SECRET }));
        messages[4]["delay_ms"] = json!(3_600_000);
        messages[3]["key"] = json!("key");
        let mut sent = user(&it, "POST", "/v1/messages/batch", json!({ "messages": messages }));
        assert_eq!(sent["accepted"], 5);
        it.job = number(sent["outcomes"][4].take(), "message_id");
        let schedule = json!({ "every_ms": 300_000_000_000_u64, "to": { "queue": "{queue}" }, "payload": SECRET });
        admin(&it, "PUT", "/v1/schedules/{schedule}", schedule);
        admin(&it, "PUT", "/v1/exchanges/{exchange}", json!({ "type": "fanout" }));
        admin(&it, "POST", "/v1/bindings", json!({ "source": "{exchange}", "target": "{target}" }));
        it.binding = text(&admin(&it, "GET", "/v1/bindings?source={exchange}", Value::Null)["bindings"][0]["id"]);
        it.release =
            number(user(&it, "POST", "/v1/releases", json!({ "release": "{name}", "queues": ["{queue}"] })), "id");
        // The default policy would be listed differently whenever a test takes `manage` from the user.
        user(&it, "PUT", "/v1/queues/{queue}/subscriptions/{topic}?when_full=skip", Value::Null);
        let bridge =
            json!({ "remote": "hub", "direction": "inbound", "from": { "queue": "q" }, "to": { "queue": "{target}" } });
        user(&it, "PUT", "/v1/bridges/{bridge}", bridge);
        user(&it, "POST", "/v1/bridges/{bridge}/pause", Value::Null);
        it.producer = number(user(&it, "POST", "/v1/producers", json!({ "client": "{name}" })), "producer");
        it.lease = text(&user(&it, "POST", "/v1/queues/{queue}/receive", Value::Null)["messages"][0]["lease"]);
        let opened = user(&it, "POST", "/v1/topics/{topic}/cursors/{cursor}/open", json!({ "start": "earliest" }));
        it.cursor_epoch = number(opened, "epoch");
        if attaches {
            it.epoch = number(user(&it, "POST", "/v1/clients/{name}/inbox/consumer", Value::Null), "epoch");
        }
        it
    }

    /// The id of the consumer that holds the lease, or 0 before there is a lease.
    pub fn consumer(&self) -> u64 {
        self.lease.split_once('-').map_or(0, |(id, _)| u64::from_str_radix(id, 16).expect("a lease"))
    }

    /// Replaces the placeholders in `template`. Most are named as in the OpenAPI document's paths.
    pub fn fill(&self, template: &str) -> String {
        let names = [
            ("{name}", "client"),
            ("{device}", "device"),
            ("{queue}", "queue"),
            ("{target}", "target"),
            ("{topic}", "topic"),
            ("{filter}", "topic"),
            ("{cursor}", "cursor"),
            ("{schedule}", "schedule"),
            ("{bridge}", "bridge"),
            ("{exchange}", "exchange"),
            ("{me}", "me"),
            ("{user}", "user"),
            ("{role}", "role"),
            ("{namespace}", "namespace"),
            ("{new}", "new"),
        ];
        let values = [
            ("{id}", self.token_id.clone()),
            ("{registration}", self.registration.to_string()),
            ("{epoch}", self.epoch.to_string()),
            ("{producer}", self.producer.to_string()),
            ("{lease}", self.lease.clone()),
            ("{consumer}", self.consumer().to_string()),
            ("{job}", self.job.to_string()),
            ("{release}", self.release.to_string()),
            ("{before_release}", self.release.saturating_sub(1).to_string()),
            ("{cursor_epoch}", self.cursor_epoch.to_string()),
            ("{server}", "nowhere".to_owned()),
            ("{binding}", self.binding.clone()),
            ("{connection}", "1".to_owned()),
            ("{sequence}", "1".to_owned()),
            // The first message of the queue is leased, and the inbox has only one.
            ("{offset}", if template.contains("/queues/") { "2" } else { "1" }.to_owned()),
        ];
        let names = names.into_iter().map(|(placeholder, stem)| (placeholder, format!("{stem}{}", self.suffix)));
        names.chain(values).fold(template.to_owned(), |text, (placeholder, value)| text.replace(placeholder, &value))
    }

    /// Every permission on the fixture's objects, and `monitor cluster`, except those that include `lacking`.
    pub fn permissions_without(&self, lacking: &str) -> Vec<String> {
        let direct =
            ["client:{name}", "client:{device}", "queue:{queue}", "queue:{target}", "client:{new}", "queue:{new}"];
        let direct = direct.into_iter().flat_map(|on| ["send", "consume", "manage"].map(|action| (action, on)));
        let topics = ["topic:{topic}", "topic:{new}", "exchange:{exchange}", "exchange:{new}"].into_iter();
        let topics = topics.flat_map(|on| ["publish", "subscribe", "manage"].map(|action| (action, on)));
        let others =
            [("manage", "client:$bridge/{bridge}"), ("manage", "client:$bridge/{new}"), ("monitor", "cluster")];
        let all = direct.chain(topics).chain(others).map(|(action, on)| (action, self.fill(on)));
        let includes = |action: &str, on: &str| {
            lacking == format!("{action} {on}")
                || (lacking == format!("monitor {on}") && !matches!(action, "send" | "publish"))
        };
        all.filter(|(action, on)| !includes(action, on)).map(|(action, on)| format!("{action} {on}")).collect()
    }

    pub fn set_permissions(&self, server: &Server, permissions: &[String]) {
        server.admin("PATCH", &self.fill("/v1/roles/{me}"), json!({ "permissions": permissions }));
    }

    pub fn revoke_spare_token(&self, server: &Server) {
        server.admin("DELETE", &format!("/v1/tokens/{}", self.spare_token_id), Value::Null);
    }

    /// Describes everything in the fixture, and the names that an operation might create.
    pub fn describe(&self, server: &Server) -> Vec<Value> {
        let targets = [
            "/v1/clients/{name}/inbox",
            "/v1/clients/{name}/inbox/settings",
            "/v1/clients/{name}/inbox/stats",
            "/v1/clients/{name}/subscriptions",
            "/v1/queues/{queue}",
            "/v1/queues/{queue}/subscriptions",
            "/v1/queues/{queue}/consumers",
            "/v1/queues/{queue}/jobs/{job}",
            "/v1/schedules/{schedule}",
            "/v1/bridges/{bridge}",
            "/v1/releases?limit=1&after={before_release}",
            "/v1/exchanges/{exchange}",
            "/v1/topics/{topic}",
            "/v1/topics/{topic}/cursors",
            "/v1/mqtt/retained/{topic}",
            "/v1/clients/{device}/subscriptions",
            "/v1/users/{user}",
            "/v1/tokens?user={user}",
            "/v1/roles/{role}",
            "/v1/namespaces/{namespace}",
        ];
        let created = ["bridges", "clients", "queues", "schedules", "topics", "users", "roles", "namespaces"]
            .map(|kind| format!("/v1/{kind}/{{new}}"));
        let reads =
            targets.into_iter().chain(created.iter().map(String::as_str)).map(|target| (&server.admin_token, target));
        let describe = |(token, target): (&String, &str)| {
            let response = server.send(token, "GET", &self.fill(target), &Value::Null);
            let body = if response.status == 200 { without_volatile(response.json()) } else { json!(response.status) };
            json!({ target: body })
        };
        reads.chain([(&self.token, "/v1/producers/{producer}")]).map(describe).collect()
    }
}

fn without_volatile(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_volatile).collect(),
        Value::Object(members) => {
            let stable = members.into_iter().filter(|(name, _)| !VOLATILE.contains(&name.as_str()));
            stable.map(|(name, value)| (name, without_volatile(value))).collect()
        }
        other => other,
    }
}
