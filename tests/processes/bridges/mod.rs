//! Bridges between two clusters. `tests/faults/namespaces/bridges.py` has those that need a real line.

mod faults;
mod forwarding;
mod restores;
mod security;

use restante_client::bridge::{Bridge, BridgeInfo, BridgeSource, BridgeTarget, BridgeWaitReason, Direction};
use restante_client::{Client, Delivery, Name, QueueOptions, Recipients, WhenFull};

use crate::support::traffic::{client, within};
use crate::support::wait::poll_async;
use crate::support::{Cluster, TIMEOUT};

/// A cluster, and a client of it.
struct Site {
    cluster: Cluster,
    client: Client,
}

fn name(text: &str) -> Name {
    Name::of_any_kind(text).unwrap()
}

fn topics(filter: &str) -> BridgeSource {
    BridgeSource::Topics(vec![name(filter)])
}

const SAME_TOPICS: BridgeTarget = BridgeTarget::Topics { strip: None, prefix: None };

/// The flag that names `cluster` as the remote `hub`, with further keys.
fn remote_flag(cluster: &Cluster, keys: &str) -> String {
    let urls = cluster.addresses().into_iter().map(|address| format!(",url=restante://{address}"));
    format!("--remote=name=hub{}{keys}", String::from_iter(urls))
}

impl Site {
    async fn start(mut cluster: Cluster) -> Self {
        cluster.start_all();
        cluster.wait_for_leader();
        Self { client: client(&cluster.addresses(), None).await, cluster }
    }

    /// Starts an edge that has the remote `hub`, and that hub, each with this many servers.
    async fn pair(servers: usize) -> (Self, Self) {
        let hub = Self::start(Cluster::prepare(servers)).await;
        (Self::start(Cluster::prepare(servers).with_arguments(&[&remote_flag(&hub.cluster, "")])).await, hub)
    }

    /// Creates a bridge to or from the remote `hub`.
    async fn bridge(&self, bridge: &str, direction: Direction, source: BridgeSource, target: BridgeTarget) {
        self.client.bridge(bridge).put(Bridge::new(name("hub"), direction, source, target)).await.unwrap();
    }

    /// Creates a queue that gets every publish which matches `filter`.
    async fn collect(&self, queue: &str, filter: &str) {
        self.client.queue(queue).create(QueueOptions::new()).await.unwrap();
        self.client.queue(queue).subscribe(filter, WhenFull::Reject).await.unwrap();
    }

    /// Sends the numbers as payloads, and waits for their publish acks.
    async fn send(&self, to: Recipients, numbers: impl IntoIterator<Item = u32>) {
        let producer = self.client.open_anonymous_producer().await.unwrap();
        let mut acks = Vec::new();
        for number in numbers {
            acks.push(producer.send_to(to.clone(), number.to_string()).await.unwrap());
        }
        within("publish acks", futures::future::try_join_all(acks)).await.unwrap();
    }

    async fn publish(&self, topic: &str, numbers: impl IntoIterator<Item = u32>) {
        self.send(Recipients::Topic(name(topic)), numbers).await;
    }

    /// Waits until the description of a bridge meets a condition.
    async fn until(&self, bridge: &str, condition: impl Fn(&BridgeInfo) -> bool) -> BridgeInfo {
        let bridge = self.client.bridge(bridge);
        let found = poll_async(TIMEOUT, async || bridge.info().await.ok().filter(&condition)).await;
        match found {
            Some(info) => info,
            None => panic!("the bridge has stayed at {:#?}", bridge.info().await),
        }
    }

    /// Waits until a bridge runs and has nothing to forward.
    async fn idle(&self, bridge: &str) -> BridgeInfo {
        self.until(bridge, |it| it.wait.is_none() && it.source.is_some_and(|source| source.unsent == 0)).await
    }

    /// Waits until a bridge waits for `reason`, and returns its text.
    async fn waits(&self, bridge: &str, reason: BridgeWaitReason) -> String {
        self.until(bridge, |it| it.wait.as_ref().is_some_and(|wait| wait.reason == reason)).await.wait.unwrap().text
    }

    /// Waits until a queue has at least `count` messages, and returns all of them without removing any.
    async fn messages(&self, queue: &str, count: usize) -> Vec<Delivery> {
        let queue = self.client.queue(queue);
        let has_all = async || queue.info().await.ok().filter(|it| it.stats.held() >= count as u64);
        assert!(poll_async(TIMEOUT, has_all).await.is_some(), "{count} messages are due: {:#?}", queue.info().await);
        let mut messages = Vec::new();
        let mut next = Some(None);
        while let Some(after) = next {
            let page = queue.peek(after, u32::MAX).await.unwrap();
            messages.extend(page.messages.into_iter().map(|queued| queued.message));
            next = page.next.map(Some);
        }
        messages
    }

    /// Waits until a queue holds as many messages as `expected`, and checks that it holds exactly those.
    async fn expect(&self, queue: &str, expected: impl IntoIterator<Item = u32>) -> Vec<Delivery> {
        let expected = Vec::from_iter(expected);
        let messages = self.messages(queue, expected.len()).await;
        let numbers =
            Vec::from_iter(messages.iter().map(|it| str::from_utf8(&it.payload).unwrap().parse::<u32>().unwrap()));
        let difference = (0..numbers.len()).find(|at| numbers.get(*at) != expected.get(*at));
        assert!(
            difference.is_none(),
            "from {difference:?} on: {:?}",
            numbers.iter().skip(difference.unwrap_or(0)).take(20)
        );
        messages
    }

    fn problem_codes(&self) -> Vec<String> {
        let status = self.cluster.status().unwrap_or_default();
        let problems = status["problems"].as_array().into_iter().flatten();
        problems.filter_map(|problem| Some(problem["code"].as_str()?.to_owned())).collect()
    }
}

fn header<'a>(message: &'a Delivery, name: &str) -> Option<&'a str> {
    message.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}
