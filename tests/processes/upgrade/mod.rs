//! Rolling upgrades: this build beside an earlier one, and the feature level.

mod features;
mod flows;
mod load;
mod rolling;

use restante_client::{ClusterQuota, Error, ErrorCode};
use restante_proto::request::command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::wire::client::{REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, FeatureLevel, VersionRange};

use crate::protocols::mqtt::client as mqtt;
use crate::support::raw::Raw;
use crate::support::traffic::client;
use crate::support::{Cluster, row, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_accepts_a_quota_change_at_once() {
    let mut cluster = Cluster::prepare(3);
    cluster.start_all();
    let client = client(&cluster.addresses(), None).await;
    client.admin().update_quotas(&[ClusterQuota::Clients(1)]).await.unwrap();
    client.register("alice").await.unwrap();
    let rejected = client.register("bob").await;
    assert!(matches!(rejected, Err(Error::Rejected(ErrorCode::TooManyClients { .. }))), "{rejected:?}");
}

#[test]
fn one_server_can_hold_the_feature_level() {
    let mut cluster = Cluster::prepare(3);
    (0..2).for_each(|index| cluster.start_server(index));
    cluster.set_arguments(&["--max-feature-level", "1"]);
    cluster.start_server(2);
    let follower = cluster.address((cluster.wait_for_leader() + 1) % 3);
    // MQTT sessions need level 2, so the server holds this CONNECT and then closes the connection.
    let mut early = mqtt::Client::open(&follower);
    early.send(mqtt::clean("early"));
    assert!(early.try_next().is_none());
    assert_eq!(cluster.wait_until_equal()["feature_level"], 1);

    cluster.stop(2);
    cluster.set_arguments(&[]);
    cluster.start_server(2);
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);
    mqtt::Client::connect(&follower, &mqtt::clean("late"), false);

    cluster.stop(2);
    cluster.set_arguments(&["--max-feature-level", "1"]);
    cluster.start_server(2);
    wait_for("a warning", || cluster.log(2).contains("--max-feature-level 1 has no effect").then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_above_the_feature_level_is_rejected_until_it_rises() {
    let mut cluster = Cluster::prepare(1).with_arguments(&["--max-feature-level", "2"]);
    cluster.start_all();
    cluster.wait_for_leader();
    let mut raw = Raw::welcome(&cluster.address(0));
    raw.command(&Operation::TakeDigest.command(7), &[]);
    let error_code = ErrorCode::FeatureLevel { required: FeatureLevel::V0_3, current: FeatureLevel::SESSIONS };
    assert_eq!(next_reply(&mut raw), Reply::Rejected { request_id: Some(7), error_code });
    raw.register("alice", "a");

    cluster.stop(0);
    cluster.set_arguments(&[]);
    cluster.start_server(0);
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);
    let taken = client(&cluster.addresses(), None).await.operate(Operation::TakeDigest).await;
    assert!(matches!(taken, Ok(Outcome::DigestTaken { .. })), "{taken:?}");
}

#[test]
fn what_only_one_side_knows_is_rejected_on_an_open_connection() {
    let cluster = Cluster::start(1);
    cluster.wait_until("a verified index", |status| {
        cluster.run(&["queue", "create", "jobs"]).ok();
        row(status, "a")["verified_index"].is_u64()
    });
    let mut raw = Raw::silent(&cluster.address(0));
    let versions = VersionRange { min: 13, max: 13 };
    raw.write(&CLIENT_MAGIC);
    raw.request(&Request::Hello {
        versions,
        cluster: None,
        agent: "0.2.0".to_owned(),
        credentials: None,
        namespace: None,
    });
    assert!(matches!(next_reply(&mut raw), Reply::Welcome { .. }));

    // The indexes of `Command::Operate` and `Request::Query`, a request id, and a variant that no release has.
    for (kind, head) in [(command::KIND, (14u32, 7u128, 120u32)), (REQUEST_KIND, (9, 7, 120))] {
        let mut bytes = bytes::BytesMut::new();
        frame::put(&mut bytes, kind, &head, b"fields");
        raw.write(&bytes);
        let reply = next_reply(&mut raw);
        let Reply::Rejected { request_id: Some(7), error_code: ErrorCode::Version { supported, requested } } = reply
        else {
            panic!("{reply:?}");
        };
        assert_eq!((supported, requested.min), (CLIENT_VERSIONS, CLIENT_VERSIONS.max + 1));
    }

    raw.command(&Operation::TakeDigest.command(8), &[]);
    let error_code = ErrorCode::Version { supported: VersionRange { min: 14, ..CLIENT_VERSIONS }, requested: versions };
    assert_eq!(next_reply(&mut raw), Reply::Rejected { request_id: Some(8), error_code });

    raw.request(&Request::Cluster { request_id: 9, digest: false });
    let Reply::Cluster { view, .. } = next_reply(&mut raw) else { panic!("no view") };
    assert_eq!(view.servers[0].details.as_ref().map(|it| it.verified_index), Some(None), "0.2.0 has no such field");
}

fn next_reply(raw: &mut Raw) -> Reply {
    raw.until("a reply", |reply, _| (!matches!(reply, Reply::Pong(_) | Reply::Servers { .. })).then(|| reply.clone()))
}
