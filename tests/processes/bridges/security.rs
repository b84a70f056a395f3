//! Who may use a remote, and whose permissions a bridge has on each side.

use std::fs;

use restante_broker::hash_token;
use restante_client::{ClientSettings, Credentials, Secret};

use super::*;
use crate::support::{Ran, run};

impl Site {
    /// Starts a single server with authentication.
    async fn secured(arguments: &[&str]) -> Self {
        let token = Secret::token([7; 32]);
        let hash = format!("--admin-token-hash={}", hash_token(&token));
        let mut cluster = Cluster::prepare(1).with_arguments(&[&["--auth", &hash], arguments].concat());
        cluster.set_token(token.expose());
        cluster.start_all();
        cluster.wait_for_leader();
        let settings = ClientSettings {
            credentials: Some(Credentials::token(token.expose())),
            ..ClientSettings::new(cluster.addresses())
        };
        Self { client: Client::connect_with(settings).await.unwrap(), cluster }
    }

    /// Creates a user with a role of the same name, and returns a token.
    fn add_user(&self, user: &str, permissions: &[&str]) -> String {
        self.cluster.run(&[&["role", "create", user], permissions].concat()).ok();
        self.cluster.run(&["user", "create", user, "--role", user]).ok();
        self.cluster.run(&["token", "create", user, "--json"]).json()["token"].as_str().unwrap().to_owned()
    }

    fn run_as(&self, token: &str, line: &str) -> Ran {
        run(self.cluster.restante(&Vec::from_iter(line.split(' '))).env("RESTANTE_TOKEN", token))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_has_the_permissions_of_its_owner_and_of_its_login() {
    let hub = Site::secured(&[]).await;
    hub.collect("all", ">").await;
    let login = hub.add_user("site1", &["manage client:$bridge/*"]);
    let token_file = hub.cluster.directory().join("site1.token");
    fs::write(&token_file, "a token that the hub does not know").unwrap();
    let keys = format!(",token-file={},allow=alice", token_file.display());
    let edge = Site::secured(&[&remote_flag(&hub.cluster, &keys)]).await;
    let permissions = ["manage client:$bridge/*", "subscribe topic:t", "manage topic:t"];
    let alice = edge.add_user("alice", &permissions);
    let bob = edge.add_user("bob", &permissions);

    let create = "bridge create up --from topic:t --to hub";
    assert!(edge.run_as(&bob, create).stderr.contains("has no remote hub that"));
    assert!(edge.run_as(&alice, "bridge create all --from topic:> --to hub").stderr.contains("subscribe topic:>"));
    edge.run_as(&alice, create);
    edge.publish("t", 0..10).await;
    assert_ne!(edge.run_as(&bob, "bridge pause up").code, 0);
    assert_ne!(edge.run_as(&bob, "inbox peek $bridge/up").code, 0);

    edge.waits("up", BridgeWaitReason::Login).await;
    fs::write(&token_file, format!("{login}\n")).unwrap();
    assert!(edge.waits("up", BridgeWaitReason::Permission).await.contains("publish topic:t"));
    hub.cluster.run(&["role", "grant", "site1", "publish topic:t"]).ok();
    hub.expect("all", 0..10).await;

    edge.cluster.run(&["role", "revoke", "alice", "manage client:$bridge/*"]).ok();
    edge.until("up", |it| it.wait.as_ref().is_some_and(|wait| wait.text.starts_with("this cluster: "))).await;
    edge.publish("t", 10..20).await;
    edge.cluster.run(&["role", "grant", "alice", "manage client:$bridge/*"]).ok();
    hub.expect("all", 0..20).await;
    edge.cluster.run(&["role", "revoke", "alice", "subscribe topic:t"]).ok();
    edge.until("up", |it| it.wait.as_ref().is_some_and(|wait| wait.text.contains("subscribe topic:t"))).await;

    let backup = edge.cluster.directory().join("backup");
    edge.cluster.run(&["backup", backup.to_str().unwrap()]).ok();
    for text in [edge.cluster.log(0), String::from_utf8_lossy(&fs::read(backup).unwrap()).into_owned()] {
        assert!(!text.contains(&login) && !text.contains("that the hub does not know"));
    }
}
