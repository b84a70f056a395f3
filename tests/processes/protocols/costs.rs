//! What shapes of traffic cost in log entries and bytes, each at two sizes. `benches/cost/shapes.py` measures their CPU time.

use restante_amqp::protocol::basic::AMQPMethod as Basic;
use restante_amqp::protocol::{AMQPClass, basic, channel, confirm, queue};
use serde_json::{Value, json};

use super::amqp::Client;
use crate::limits::log_cost::{last_index, metric};
use crate::support::http::{ask, post};
use crate::support::{Cluster, wait_for};

/// The size of a job's payload, in bytes.
const JOB_BYTES: u64 = 1000;

/// One server with the queue `jobs`, which has these settings.
fn server_with_queue(settings: &str) -> Cluster {
    let cluster = Cluster::start(1);
    cluster.wait_for_leader();
    ask(&cluster.address(0), "PUT", "/v1/queues/jobs", Some(settings)).expect_status(201);
    cluster
}

fn connect(cluster: &Cluster) -> Client {
    wait_for("a connection", || Client::connect(&cluster.address(0), 0))
}

/// Sends `count` copies of `job` to `jobs` in one request.
fn send_jobs(cluster: &Cluster, count: u64, mut job: Value) {
    job["to"] = json!({ "queue": "jobs" });
    let response = post(&cluster.address(0), "/v1/messages/batch", &json!({ "messages": vec![job; count as usize] }));
    assert!(response.status < 300, "{}", response.text);
}

fn payload() -> String {
    "x".repeat(JOB_BYTES as usize)
}

fn publish(client: &mut Client, queue: &str, body: &[u8]) {
    let publish = basic::Publish { routing_key: queue.into(), ..Default::default() };
    client.output.method(1, AMQPClass::Basic(Basic::Publish(publish)));
    client.output.content(1, &[0, 0], body);
    client.flush();
}

fn confirming(cluster: &Cluster) -> Client {
    let mut client = connect(cluster);
    client.call(1, AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default())));
    client
}

fn set_prefetch(client: &mut Client, prefetch_count: u16) {
    client.call(1, AMQPClass::Basic(Basic::Qos(basic::Qos { prefetch_count, global: false })));
}

/// Reads a delivery, and returns its tag.
fn delivery(client: &mut Client) -> u64 {
    let method = client.next();
    let AMQPClass::Basic(Basic::Deliver(delivery)) = method else { panic!("{method:?}") };
    delivery.delivery_tag
}

/// The bytes that the server has read from files.
#[cfg(target_os = "linux")]
fn bytes_read(cluster: &Cluster) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/io", cluster.pid(0))).unwrap();
    text.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap()
}

#[test]
fn ack_shares_its_entry_with_the_next_get() {
    for jobs in [20, 200] {
        let cluster = server_with_queue("{}");
        send_jobs(&cluster, jobs, json!({ "payload": "" }));
        let mut worker = connect(&cluster);
        let before = last_index(&cluster);
        for tag in 1..=jobs {
            let get = basic::Get { queue: "jobs".into(), no_ack: false };
            assert!(matches!(worker.call(1, AMQPClass::Basic(Basic::Get(get))), AMQPClass::Basic(Basic::GetOk(_))));
            worker.output.ack(1, tag, false);
        }
        let entries = last_index(&cluster) - before;
        assert!(entries < jobs * 3 / 2, "{jobs} gets and acks took {entries} entries");
    }
}

#[test]
fn own_ack_of_the_server_shares_its_entry_with_the_next_publish() {
    for messages in [20, 200] {
        let cluster = server_with_queue("{}");
        let mut client = connect(&cluster);
        let consume = basic::Consume { queue: "jobs".into(), no_ack: true, ..Default::default() };
        client.call(1, AMQPClass::Basic(Basic::Consume(consume)));
        let before = last_index(&cluster);
        for _ in 0..messages {
            publish(&mut client, "jobs", b"event");
            delivery(&mut client);
        }
        let entries = last_index(&cluster) - before;
        assert!(entries < messages * 3 / 2, "{messages} messages for a consumer with no-ack took {entries} entries");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn job_of_a_group_is_read_without_the_rest_of_its_run() {
    const TURNS: u64 = 50;
    // Both backlogs exceed the cache of runs.
    for groups in [80, 160] {
        let cluster = server_with_queue("{}");
        for group in 0..groups {
            send_jobs(&cluster, 250, json!({ "payload": payload(), "group": group.to_string() }));
        }
        cluster.checkpoint(0);
        let mut worker = connect(&cluster);
        set_prefetch(&mut worker, 50);
        let before = bytes_read(&cluster);
        worker.consume();
        for _ in 0..groups * TURNS {
            let tag = delivery(&mut worker);
            worker.output.ack(1, tag, false);
        }
        let per_job = (bytes_read(&cluster) - before) / (groups * TURNS);
        assert!(per_job < 32 * JOB_BYTES, "{per_job} bytes were read for a job of one of {groups} groups");
    }
}

#[test]
fn jobs_that_outlast_their_runs_keep_only_their_own_payloads_on_disk() {
    const JOBS: u64 = 4000;
    for kept_one_in in [10, 100] {
        let mut cluster = server_with_queue("{}");
        (0..JOBS / 500).for_each(|_| send_jobs(&cluster, 500, json!({ "payload": payload() })));
        cluster.checkpoint(0);
        let mut worker = connect(&cluster);
        worker.consume();
        for _ in 0..JOBS {
            let tag = delivery(&mut worker);
            if !tag.is_multiple_of(kept_one_in) {
                worker.output.ack(1, tag, false);
            }
        }
        worker.flush();
        let kept = JOBS / kept_one_in;
        let stored = || metric(&cluster.address(0), "restante_message_segments_live_bytes");
        wait_for("the survivors to be copied out", || (stored() < 2 * kept * JOB_BYTES).then_some(()));

        cluster.kill(0);
        cluster.start_server(0);
        cluster.wait_for_leader();
        let mut leased = 0;
        wait_for("the survivors", || {
            let received = post(&cluster.address(0), "/v1/queues/jobs/receive", &json!({ "max_messages": 500 })).json();
            for job in received["messages"].as_array()? {
                assert_eq!(job["payload"], payload());
                leased += 1;
            }
            (leased == kept).then_some(())
        });
    }
}

#[test]
fn blocked_messages_are_not_logged_again_until_they_have_room() {
    for publishers in [2, 20] {
        let cluster = server_with_queue(r#"{"max_messages": 1}"#);
        send_jobs(&cluster, 1, json!({ "payload": "" }));
        let mut other = confirming(&cluster);
        let declare = queue::Declare { queue: "other".into(), ..Default::default() };
        other.call(1, AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
        let mut blocked = Vec::from_iter((0..publishers).map(|_| confirming(&cluster)));
        blocked.iter_mut().for_each(|client| publish(client, "jobs", b"blocked"));

        // A delayed job keeps the publishers blocked for as long as several attempts would take.
        let delayed = json!({ "to": { "queue": "other" }, "payload": "", "delay_ms": 3000 });
        post(&cluster.address(0), "/v1/messages", &delayed).expect_status(201);
        other.call(1, AMQPClass::Basic(Basic::Consume(basic::Consume { queue: "other".into(), ..Default::default() })));
        delivery(&mut other);
        let attempts = metric(&cluster.address(0), "restante_messages_rejected_total");
        assert!(attempts <= publishers, "{publishers} messages were logged {attempts} times");

        let mut worker = connect(&cluster);
        worker.consume();
        for _ in 0..=publishers {
            let tag = delivery(&mut worker);
            worker.output.ack(1, tag, false);
        }
        blocked.iter_mut().for_each(|client| assert!(matches!(client.next(), AMQPClass::Basic(Basic::Ack(_)))));
    }
}

/// Celery 5.7.0 holds each task with a countdown unacked until it is due, and sets a prefetch of 0 beyond 65,535.
#[test]
fn consumer_without_a_limit_holds_any_number_and_returns_them_over_many_entries() {
    for jobs in [7_000, 70_000] {
        let cluster = server_with_queue("{}");
        (0..jobs / 1000).for_each(|_| send_jobs(&cluster, 1000, json!({ "payload": "" })));
        let mut holder = connect(&cluster);
        holder.consume();
        (1..=jobs).for_each(|tag| assert_eq!(delivery(&mut holder), tag));

        let before = last_index(&cluster);
        holder.call(1, AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close::default())));
        let mut next = connect(&cluster);
        next.consume();
        (1..=jobs).for_each(|tag| assert_eq!(delivery(&mut next), tag));
        let returned = last_index(&cluster);
        assert!(returned - before >= jobs / 5000, "{jobs} leases returned in {} entries", returned - before);

        next.output.ack(1, jobs, true);
        set_prefetch(&mut next, 1);
        let entries = last_index(&cluster) - returned;
        assert!(entries >= jobs / 5000, "{jobs} acks took {entries} entries");
        let stats = &ask(&cluster.address(0), "GET", "/v1/queues/jobs", None).json()["stats"];
        assert_eq!(stats["counters"]["acked"], jobs);
    }
}
