use restante_proto::security::password_hash::PasswordHash;
use serde_json::{Value as Json, json};

use super::plan::User;
use super::*;

const HASH: &str = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";

fn plan(file: Json) -> Plan {
    Plan::new(&serde_json::from_value(file).unwrap())
}

/// The user `app` with these expressions, and the number of problems.
fn user([configure, write, read]: [&str; 3], topics: Json) -> (User, usize) {
    let mut plan = plan(json!({
        "users": [{"name": "app", "password_hash": HASH, "tags": []}],
        "permissions": [{"user": "app", "vhost": "/", "configure": configure, "write": write, "read": read}],
        "topic_permissions": topics,
        "queues": [{"name": "q1"}, {"name": "qx"}],
    }));
    let mut host = plan.hosts.remove("/").unwrap();
    let Some(Item::User(user)) = host.items.pop() else { panic!("{:?}", host.skipped) };
    (user, host.problems.len())
}

fn texts(user: &User) -> String {
    Vec::from_iter(user.permissions.iter().map(ToString::to_string)).join(", ")
}

#[test]
fn permissions_cover_no_more_names_than_before() {
    for (expressions, expected, problems) in [
        (["", "^$", ""], "", 0),
        ([r"^app\..*", "", ""], "manage queue:app.*, manage exchange:app.*", 0),
        ([r"^.*\.pidbox$", "", ""], "manage queue:*.pidbox, manage exchange:*.pidbox", 0),
        (["", r".*\.pidbox", ""], "publish exchange:.pidbox*, publish exchange:*.pidbox", 1),
        (["", ".*", ""], "send queue:*, publish exchange:*", 0),
        (["", "^(a|b)$", ""], "publish exchange:a, publish exchange:b", 0),
        (["", "", r"^q\d+$"], "consume queue:q1", 1),
        ([r"^\*$", r"^\$\{user\}$", "^z.+"], "", 3),
    ] {
        let (user, count) = user(expressions, json!([]));
        assert_eq!((texts(&user).as_str(), count), (expected, problems), "{expressions:?}");
    }
}

#[test]
fn exchange_with_restricted_keys_is_withheld() {
    let topics = json!([{"user": "app", "exchange": "amq.topic", "write": "^a", "read": ".*"}]);
    let granted = texts(&user(["", ".*", ".*"], topics).0);
    assert!(granted.contains("publish exchange:amq.direct") && granted.contains("subscribe exchange:*"), "{granted}");
    assert!(!granted.contains("publish exchange:*") && !granted.contains("amq.topic"), "{granted}");
}

#[test]
fn repeated_import_adds_what_a_user_lacks_and_replaces_nothing() {
    let (user, _) = user([".*"; 3], json!([]));
    let mut accounts = Accounts::default();
    assert_eq!(PasswordHash::parse(user.hash.as_ref().unwrap()).unwrap().salt, [0x90, 0x8d, 0xc6, 0x0a]);
    assert_eq!(accounts.steps(&user).unwrap().len(), 2);
    accounts.roles.insert(user.role.clone(), BTreeSet::new());
    assert!(accounts.steps(&user).is_err());
    accounts.roles.insert(user.role.clone(), user.permissions.clone());
    assert_eq!(accounts.steps(&user).unwrap().len(), 1);
    accounts.users.insert(user.name.clone(), Vec::new());
    assert!(accounts.steps(&user).is_err());
    accounts.users.insert(user.name.clone(), vec![user.role.clone()]);
    assert!(accounts.steps(&user).unwrap().is_empty());
}

#[test]
fn everything_that_is_left_out_is_reported() {
    let all = |user| json!({"user": user, "configure": ".*", "write": ".*", "read": ".*"});
    let plan = plan(json!({
        "users": [{"name": "guest", "password_hash": HASH}, {"name": "a/b", "limits": {"max-channels": 1}}, {"name": "idle"}],
        "permissions": [all("guest"), all("a/b")],
        "exchanges": [{"name": "later", "type": "x-consistent-hash", "arguments": []}],
        "queues": [{"name": "log", "arguments": {"x-queue-type": "stream"}}],
        "bindings": [{"source": "amq.topic", "destination": "log", "destination_type": "queue"}],
        "parameters": [{"component": "shovel", "name": "out", "value": {"src-uri": "amqp://a:secret@b"}}],
    }));
    let host = &plan.hosts["/"];
    assert_eq!((host.items.len(), plan.problems.len(), plan.notes.len()), (0, 2, 1));
    assert_eq!(Vec::from_iter(host.skipped.iter().map(|it| it.0)), ["exchange", "queue", "binding", "user"]);
    assert_eq!(host.problems, ["the shovel parameter out is left out"]);
}

#[test]
fn policy_below_a_skipped_one_is_skipped_too() {
    let plan = plan(json!({
        "policies": [
            {"name": "low", "pattern": "", "definition": {"expires": 1}},
            {"name": "odd", "pattern": "a(?=b)", "priority": 1, "definition": {"message-ttl": 5}},
            {"name": "high", "pattern": "^j", "priority": 2, "definition": {"ha-mode": "all", "federation-upstream": "x"}},
        ],
    }));
    let host = &plan.hosts["/"];
    assert!(matches!(&host.items[..], [Item::Policy(high)] if high.definition.keys().eq(["ha-mode"])));
    assert_eq!(Vec::from_iter(host.skipped.iter().map(|it| &it.1)), ["odd", "low"]);
    assert_eq!((host.problems.len(), host.notes.len()), (1, 1));
}

#[test]
fn tags_give_no_more_than_they_did() {
    for (tags, write, roles, monitors_queues, problems) in [
        (json!("administrator"), Some(".*"), "admin", false, 0),
        (json!(["administrator"]), Some(""), "monitor", false, 1),
        (json!("monitoring, custom"), None, "monitor", false, 0),
        (json!(["management"]), Some(""), "", true, 0),
        (json!(["policymaker", "impersonator"]), Some(".*"), "", true, 2),
    ] {
        let permissions = write.map(|write| json!({"user": "app", "configure": ".*", "write": write, "read": ".*"}));
        let users = json!([{"name": "app", "password": "plain", "tags": tags}]);
        let plan = plan(json!({"users": users, "permissions": Vec::from_iter(permissions)}));
        let host = &plan.hosts["/"];
        let [Item::User(user)] = &host.items[..] else { panic!("{tags}: {:?}", plan.problems) };
        let found = String::from_iter(user.tag_roles.iter().map(Name::as_str));
        let expected = (roles, monitors_queues, problems);
        assert_eq!((found.as_str(), texts(user).contains("monitor queue:*"), host.problems.len()), expected, "{tags}");
        assert!(user.hash.is_some());
    }
}

#[test]
fn virtual_hosts_never_share_a_namespace() {
    let hosts = ["/", "default", "shop", "/shop", "/mail", "a/b"];
    let plan = plan(json!({"vhosts": hosts.map(|name| json!({"name": name}))}));
    let home = Name::new("default").unwrap();
    let namespaces = hosts.map(|host| plan.namespace_of(host, &home).map(|it| it.to_string()).unwrap_or_default());
    assert_eq!(namespaces, ["default", "", "shop", "", "mail", ""]);
}
