//! Objects that act for their owners, shares of the limits, and deletion by account.

use restante_proto::job::schedule::{Schedule, Timing};
use restante_proto::job::search::{JobAction, JobChange};
use restante_proto::limits::usage::{AccountUsage, AccountUser, Resource, UsageAnswer, UsageQuery, share};
use restante_proto::limits::{ANONYMOUS_PRODUCERS_MAX, FANOUT_MAX, FANOUT_PER_USER_MAX, RESERVED_SESSIONS, TOPICS_MAX};
use restante_proto::messaging::consumer::ConsumerSource;
use restante_proto::messaging::session::Will;
use restante_proto::messaging::sharing::{Address, LastValue, Overflow};
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Tags};
use restante_proto::security::access::AlsoDeleted;

use super::*;

const OBJECTS: AlsoDeleted = AlsoDeleted { objects: true, delayed_messages: false };

fn delayed() -> SendOptions {
    SendOptions { delay_ms: 10, ..SendOptions::default() }
}

impl Fixture {
    fn stored_user(&mut self, user: &str, permissions: &[&str]) -> Actor {
        self.add_user(user, permissions);
        Actor { namespace: DEFAULT, subject: self.state.catalog.access.stored_subject(DEFAULT, &name(user)) }
    }

    fn set_roles(&mut self, user: &str, roles: &[&str]) {
        let roles = Some(ListChange::Replace(roles.iter().map(|role| name(role)).collect()));
        self.change(DEFAULT, AccessChange::UpdateUser { user: name(user), roles, disabled: None }).unwrap();
    }

    fn set_quota(&mut self, bytes: u64) {
        let quotas = vec![NamespaceQuota::StorageBytes(Some(bytes))];
        self.change(DEFAULT, AccessChange::UpdateNamespace { namespace: name("default"), quotas }).unwrap();
    }

    fn account(&self, actor: &Actor) -> AccountUsage {
        let query = Query::Usage(UsageQuery::Accounts { after: None, limit: 10 });
        let answer = self.state.answer(&Grants::unrestricted(actor.namespace), &query, Time(0), 0).unwrap().0;
        let Answer::Usage(UsageAnswer::Accounts(page)) = answer else { panic!("{answer:?}") };
        page.items.into_iter().find(|it| it.user == AccountUser::of(actor)).unwrap()
    }

    fn publish(&mut self, topic: &str) {
        let producer = self.open_as(&server(DEFAULT));
        self.send_as(&server(DEFAULT), producer, Target::Topic(topic), SendOptions::default());
    }

    fn pass(&mut self, millis: u64) {
        self.time += millis;
        self.entry(&[]);
    }

    /// Opens an MQTT session with a will for the topic `wills`.
    fn connect(&mut self, actor: &Actor, client: &str, expiry_ms: Option<u64>) -> Result<(), ErrorCode> {
        let will = Some(Box::new(Will { topic: name("wills"), last_value: None, ttl_ms: 0, delay_ms: 0 }));
        let source = ConsumerSource::Session { is_clean: false, expiry_ms, will };
        let latest = self.state.catalog.latest_connection(self.state.catalog.destinations.key_of(DEFAULT, client));
        let attach = Attach { source, ..Attach::inbox(self.new_id(), client, "first", 1) }.at(Epoch(latest.0));
        match self.run_as(actor, attach, b"\0").into_iter().find(|it| matches!(it, Effect::Responded { .. })).unwrap() {
            Effect::Responded { response: Response::Rejected(code), .. } => Err(code),
            _ => Ok(()),
        }
    }

    /// Dead-letters the messages of a queue, and returns the outcome for the last one, if it has any.
    fn dead_letter_all(&mut self, actor: &Actor, queue: &str) -> Option<LeaseStatus> {
        let request_id = self.new_id();
        let max_bytes = u32::MAX;
        let receive = Command::Receive {
            request_id,
            queue,
            max_messages: 1000,
            max_bytes,
            lease_ms: None,
            label: Default::default(),
            connection: None,
        };
        let Response::Attached(Attached { link: ConsumerLink { consumer, .. }, .. }) = self.request_as(actor, receive)
        else {
            return None;
        };
        let held = self.state.catalog.consumers.get(consumer).map(|it| it.held).filter(|held| *held > 0)?;
        let tags = Tags { first: Tag(1), last: Tag(held) };
        let settlements = vec![(tags, Settlement::Nack(Nack::DeadLetter { reason: "poison".into() }))];
        self.request_as(
            actor,
            Command::Settle { request_id: self.new_id(), consumer, started: tags.last, settlements, prefetch: None },
        );
        Some(self.state.catalog.lease_status(Principal::of(actor), consumer, tags.last))
    }

    /// Sends to `to` until that is rejected.
    fn fill(&mut self, actor: &Actor, to: Target<'_>, options: SendOptions) {
        let producer = self.open_as(actor);
        while !matches!(self.send_as(actor, producer, to.clone(), options), SendOutcome::Rejected(_)) {}
    }

    fn stored_bytes(&self) -> u64 {
        self.state.catalog.accounts.namespace(DEFAULT).used(None)
    }

    /// Applies `count` commands in large entries, and returns how many were not rejected.
    fn flood(&mut self, actor: &Actor, count: u64, command: impl Fn(u64) -> Command<'static>) -> u64 {
        let entry = |first: u64| {
            let commands = [Command::ActAs(actor.clone())].into_iter().chain((first..count).take(8192).map(&command));
            let effects = self.run(&Vec::from_iter(commands.map(|it| (it, &[][..]))));
            effects.iter().filter(|it| matches!(it, Effect::Responded { response: Response::Rejected(_), .. })).count()
        };
        count - (0..count).step_by(8192).map(entry).sum::<usize>() as u64
    }
}

#[test]
fn subscription_gets_only_what_its_user_may_read_now() {
    let mut fixture = Fixture::default();
    let erin = fixture.stored_user("erin", &["subscribe topic:>"]);
    fixture.add_user("public", &["subscribe topic:public"]);
    let inbox = fixture.register_as(&erin, "erin");
    fixture.subscribe_as(&erin, "erin", ">");
    for (roles, pending, suspended) in [(&[][..], 0, 1), (&["public"], 1, 1), (&["erin"], 3, 0)] {
        fixture.set_roles("erin", roles);
        ["secret", "public"].into_iter().for_each(|topic| fixture.publish(topic));
        assert_eq!((fixture.pending(inbox).len(), fixture.account(&erin).suspended_objects), (pending, suspended));
    }
}

#[test]
fn expired_jwt_holds_copies_until_the_next_one_and_cancels_no_message() {
    let mut fixture = Fixture::default();
    let jwt = |role, issued_at| {
        let claims = Claims { roles: vec![name(role)], issued_at, expires_at: issued_at.plus_ms(5) };
        let subject = Subject { namespace: DEFAULT, name: name("ann"), kind: UserKind::External(claims) };
        Actor { namespace: DEFAULT, subject: Some(Arc::new(subject)) }
    };
    let first = jwt("app", Timestamp(0));
    let inbox = fixture.register_as(&first, "ann");
    let producer = fixture.open_as(&first);
    fixture.subscribe_as(&first, "ann", ">");
    fixture.send_as(&first, producer, Target::Client("ann"), delayed());
    fixture.pass(10);
    for (actor, pending) in [(first, 1), (jwt("app", Timestamp(8)), 3), (jwt("monitor", Timestamp(9)), 3)] {
        fixture.operate_as(&actor, Operation::ReadClock).unwrap();
        fixture.publish("news");
        assert_eq!(fixture.pending(inbox).len(), pending);
    }
}

#[test]
fn delayed_message_waits_while_its_sender_lacks_the_permission() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["send client:bob"]);
    let inbox = fixture.register("bob");
    let producer = fixture.open_as(&ann);
    fixture.send_as(&ann, producer, Target::Client("bob"), delayed());
    for (roles, pending, suspended) in [(&[][..], 0, 1), (&["ann"], 1, 0)] {
        fixture.set_roles("ann", roles);
        fixture.pass(10);
        assert_eq!((fixture.pending(inbox).len(), fixture.account(&ann).suspended_messages), (pending, suspended));
    }
}

#[test]
fn delayed_messages_outlive_their_sender_even_if_they_were_suspended() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["send client:bob", "publish topic:news"]);
    let inbox = fixture.register("bob");
    fixture.subscribe_as(&server(DEFAULT), "bob", "news");
    for (to, delay_ms) in [(Target::Client("bob"), 5), (Target::Client("bob"), 1000), (Target::Topic("news"), 1000)] {
        let producer = fixture.open_as(&ann);
        fixture.send_as(&ann, producer, to, SendOptions { delay_ms, ..SendOptions::default() });
    }
    fixture.set_roles("ann", &[]);
    fixture.pass(10);
    assert_eq!(fixture.account(&ann).suspended_messages, 1);

    fixture.change(DEFAULT, AccessChange::DeleteUser { user: name("ann"), also: OBJECTS }).unwrap();
    fixture.pass(10);
    assert_eq!(fixture.pending(inbox).len(), 1);
    fixture.pass(1000);
    assert_eq!(fixture.pending(inbox).len(), 3);
}

#[test]
fn cancelled_delayed_job_still_needs_its_senders_permission_after_a_retry() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["send queue:jobs"]);
    let admin = server(DEFAULT);
    fixture.operate_as(&admin, Operation::CreateQueue { queue: name("jobs"), settings: Vec::new() }).unwrap();
    let producer = fixture.open_as(&ann);
    fixture.send_as(&ann, producer, Target::Queue("jobs"), delayed());
    let jobs = vec![Id::at(fixture.state.catalog.applied, 0)];
    for action in [JobAction::Cancel, JobAction::Retry] {
        let change = JobChange { queue: name("jobs"), action, jobs: jobs.clone(), states: Vec::new(), as_of: None };
        let changed = fixture.operate_as(&admin, Operation::ChangeJobs(Box::new(change)));
        assert_eq!(changed, Ok(Outcome::Changed { changed: 1, skipped: 0 }));
    }
    fixture.set_roles("ann", &[]);
    fixture.pass(10);
    assert_eq!(fixture.account(&ann).suspended_messages, 1);
}

#[test]
fn dead_letters_go_to_the_default_queue_while_their_route_is_suspended() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["consume queue:jobs", "send queue:mine"]);
    let route = QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(name("mine"))));
    for (queue, settings) in [("mine", vec![]), ("jobs", vec![route])] {
        fixture.operate_as(&ann, Operation::CreateQueue { queue: name(queue), settings }).unwrap();
    }
    for (roles, target) in [(&[][..], "jobs.dlq"), (&["ann"], "mine")] {
        fixture.set_roles("ann", roles);
        let catalog = &fixture.state.catalog;
        assert_eq!(
            &*catalog.dead_letter_queue(catalog.destinations.get(catalog.queue_key(DEFAULT, "jobs").unwrap())),
            target
        );
    }
}

#[test]
fn route_of_an_administrator_counts_as_suspended_if_its_editor_may_not_use_it() {
    let mut fixture = Fixture::default();
    let root = fixture.stored_user("root", &["admin"]);
    let ann = fixture.stored_user("ann", &["consume queue:jobs", "send queue:mine"]);
    let route = |to| vec![QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(name(to))))];
    for (queue, settings) in [("first", vec![]), ("mine", vec![]), ("jobs", route("first"))] {
        fixture.operate_as(&root, Operation::CreateQueue { queue: name(queue), settings }).unwrap();
    }
    fixture.operate_as(&ann, Operation::UpdateQueue { queue: name("jobs"), settings: route("mine") }).unwrap();
    assert_eq!(fixture.account(&root).suspended_objects, 0);
    fixture.set_roles("ann", &[]);
    assert_eq!(fixture.account(&root).suspended_objects, 1);
}

#[test]
fn deleting_a_user_ends_what_acts_for_it_and_frees_the_names() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["admin"]);
    let eve = fixture.stored_user("eve", &[]);
    let inbox = fixture.register("bob");
    let producer = fixture.open_as(&ann);
    fixture.subscribe_as(&server(DEFAULT), "bob", "wills");
    fixture.subscribe_as(&ann, "bob", ">");
    fixture.send_as(&ann, producer, Target::Client("bob"), delayed());
    let retain = Operation::SetRetention { topic: name("events"), retention: Some(Retention::default()) };
    fixture.operate_as(&ann, retain).unwrap();
    let open = Attach::cursor(2, "events", name("audit"), Start::Earliest).at(Epoch(0));
    fixture.request_as(&ann, open.clone());
    fixture.connect(&ann, "device", None).unwrap();
    assert_eq!(fixture.connect(&eve, "device", None), Err(ErrorCode::NotOwner));
    assert_eq!(fixture.request_as(&eve, attach(3, "device", 1, 1)), Response::Rejected(ErrorCode::NotOwner));

    fixture.change(DEFAULT, AccessChange::DeleteUser { user: name("ann"), also: OBJECTS }).unwrap();
    fixture.change(DEFAULT, AccessChange::CreateUser { user: name("ann"), roles: vec![name("admin")] }).unwrap();
    fixture.pass(10);
    fixture.publish("news");
    assert_eq!(fixture.pending(inbox).len(), 1, "only the delayed message arrives");
    let kinds = Vec::from_iter(fixture.account(&ann).usage.kinds.iter().map(|it| it.kind));
    assert_eq!(kinds, [Resource::RetainedTopics, Resource::Topics, Resource::OperationResults]);
    fixture.connect(&eve, "device", None).unwrap();
    assert!(matches!(fixture.request_as(&eve, open), Response::Attached(_)));
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn anonymous_producers_are_limited_per_user_and_end_with_it() {
    let mut fixture = Fixture::default();
    let guest = fixture.stored_user("guest", &[]);
    let shop = fixture.stored_user("shop", &[]);
    let limit = u64::from(ANONYMOUS_PRODUCERS_MAX);
    assert_eq!(fixture.flood(&guest, limit + 1, |id| samples::open_producer(id.into(), ANONYMOUS)), limit);
    fixture.open_as(&shop);
    fixture.change(DEFAULT, AccessChange::DeleteUser { user: name("guest"), also: OBJECTS }).unwrap();
    while fixture.state.is_trimming() {
        fixture.pass(0);
    }
    assert_eq!(fixture.state.catalog.producers.len(), 1);
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn namespace_cannot_take_all_topics_and_is_deleted_with_them() {
    let mut fixture = Fixture::with_acme();
    let create = |id: u64| Operation::CreateTopic { topic: name(&id.to_string()) }.command(u128::from(id + 1) << 64);
    assert_eq!(fixture.flood(&server(ACME), share(TOPICS_MAX) + 1, create), share(TOPICS_MAX));
    assert_eq!(fixture.flood(&server(DEFAULT), 1, create), 1);
    fixture.change(DEFAULT, AccessChange::DeleteNamespace { namespace: name("acme"), with_contents: true }).unwrap();
    while fixture.state.is_trimming() {
        fixture.pass(0);
    }
    assert_eq!((fixture.state.catalog.topics.len(), fixture.state.catalog.accounts.namespace(ACME).used(None)), (1, 0));
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn user_at_its_share_of_results_can_still_free_space() {
    let mut fixture = Fixture::default();
    let greedy = fixture.stored_user("greedy", &[]);
    let modest = fixture.stored_user("modest", &[]);
    fixture.set_quota(1 << 20);
    let create = |topic| Operation::CreateTopic { topic: name(topic) };
    fixture.flood(&greedy, 50_000, |id| create("a").command(u128::from(id + 1) << 64));
    assert_eq!(fixture.operate_as(&greedy, create("b")), Err(ErrorCode::Busy));
    fixture.operate_as(&modest, create("b")).unwrap();
    fixture.operate_as(&greedy, Operation::DeleteTopic { topic: name("a") }).unwrap();
}

#[test]
fn user_cannot_fill_the_storage_quota_for_the_others() {
    let mut fixture = Fixture::default();
    let greedy = fixture.stored_user("greedy", &[]);
    let modest = fixture.stored_user("modest", &[]);
    fixture.set_quota(16 << 10);
    fixture.register_as(&greedy, "greedy");
    let producer = fixture.open_as(&greedy);
    let send = |_| fixture.send_as(&greedy, producer, Target::Client("greedy"), SendOptions::default());
    assert!(matches!(Vec::from_iter((0..64).map(send))[63], SendOutcome::Rejected(SendRejection::ShareExceeded(_))));
    fixture.register_as(&modest, "modest");
    let producer = fixture.open_as(&modest);
    let outcome = fixture.send_as(&modest, producer, Target::Client("modest"), SendOptions::default());
    assert_eq!(outcome, SendOutcome::Accepted(Offset(1)));
}

#[test]
fn each_user_has_a_few_sessions_beyond_the_storage_quota() {
    let mut fixture = Fixture::default();
    let greedy = fixture.stored_user("greedy", &[]);
    let modest = fixture.stored_user("modest", &[]);
    fixture.set_quota(1);
    assert!(fixture.connect(&greedy, "persistent", None).is_err());
    let admitted = (0..=RESERVED_SESSIONS).filter(|id| fixture.connect(&greedy, &id.to_string(), Some(0)).is_ok());
    assert_eq!(admitted.count() as u64, RESERVED_SESSIONS);
    fixture.connect(&modest, "cleaner", Some(0)).unwrap();
}

#[test]
fn client_of_one_user_takes_no_session_or_change_from_another() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &[]);
    let eve = fixture.stored_user("eve", &[]);
    fixture.register_as(&eve, "prepared");
    assert_eq!(fixture.connect(&ann, "prepared", None), Err(ErrorCode::NotOwner));
    fixture.connect(&ann, "device", None).unwrap();
    assert_eq!(fixture.operate_as(&eve, Operation::Purge(Address::Inbox(name("device")))), Err(ErrorCode::NotOwner));
}

#[test]
fn user_cannot_fill_the_storage_quota_through_the_inbox_of_an_administrator() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &[]);
    fixture.register("full");
    fixture.register("other");
    let producer = fixture.open_as(&ann);
    fixture.set_quota(16 << 10);
    (0..64).for_each(|_| _ = fixture.send_as(&ann, producer, Target::Client("full"), delayed()));
    assert!(matches!(fixture.send_as(&ann, producer, Target::Client("other"), delayed()), SendOutcome::Scheduled(_)));
}

#[test]
fn copies_of_delayed_publishes_and_of_clears_stay_near_the_storage_quota() {
    let change = |change| SendOptions { last_value: Some(change), ..SendOptions::default() };
    for first in [delayed(), change(LastValue::Set)] {
        let mut fixture = Fixture::default();
        let admin = server(DEFAULT);
        let names = Vec::from_iter((0..12).map(|id| id.to_string()));
        let producer = fixture.open_as(&admin);
        names.iter().for_each(|topic| _ = fixture.send_as(&admin, producer, Target::Topic(topic), first));
        for client in &names {
            fixture.register(client);
            fixture.subscribe_as(&admin, client, ">");
        }
        let quota = fixture.account(&admin).usage.stored_bytes;
        fixture.set_quota(quota);
        fixture.pass(10);
        names
            .iter()
            .for_each(|topic| _ = fixture.send_as(&admin, producer, Target::Topic(topic), change(LastValue::Clear)));
        assert!(fixture.account(&admin).usage.stored_bytes <= quota + quota / 16);
        assert!(fixture.state.catalog.last_values.by_namespace.is_empty());
    }
}

#[test]
fn send_that_displaces_the_oldest_message_is_admitted_at_the_storage_quota() {
    let mut fixture = Fixture::default();
    let admin = server(DEFAULT);
    let settings = vec![QueueSetting::MaxMessages(Some(1)), QueueSetting::Overflow(Overflow::DropOldest)];
    fixture.operate_as(&admin, Operation::CreateQueue { queue: name("ring"), settings }).unwrap();
    let producer = fixture.open_as(&admin);
    for offset in [1, 2].map(Offset) {
        assert_eq!(
            fixture.send_as(&admin, producer, Target::Queue("ring"), SendOptions::default()),
            SendOutcome::Accepted(offset)
        );
        fixture.set_quota(1);
    }
}

#[test]
fn deleting_delayed_messages_spares_a_will_that_is_not_scheduled_yet() {
    let mut fixture = Fixture::default();
    let admin = server(DEFAULT);
    let inbox = fixture.register("bob");
    fixture.subscribe_as(&admin, "bob", "wills");
    fixture.connect(&admin, "device", None).unwrap();
    for resource in [Resource::DelayedMessages, Resource::Sessions] {
        fixture.operate_as(&admin, Operation::DeleteObjects { user: None, resource, key: None, as_of: None }).unwrap();
    }
    fixture.pass(0);
    assert_eq!(fixture.pending(inbox).len(), 1);
}

const QUOTA: u64 = 32 << 10;

#[test]
fn default_dead_letter_queues_stay_within_the_share_of_their_owner() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &[]);
    fixture.set_quota(QUOTA);
    fixture.operate_as(&ann, Operation::CreateQueue { queue: name("q"), settings: Vec::new() }).unwrap();
    let producer = fixture.open_as(&ann);
    fixture.send_as(&ann, producer, Target::Queue("q"), SendOptions::default());
    let chain = (0..40).map(|links| format!("q{}", ".dlq".repeat(links)));
    let last = chain.map_while(|queue| fixture.dead_letter_all(&ann, &queue)).last();
    assert_eq!(last, Some(LeaseStatus::Retrying), "the message stays where it is");
    assert!(fixture.stored_bytes() < QUOTA * 7 / 8);
}

#[test]
fn dead_letters_do_not_carry_a_user_past_its_share() {
    for (owner_of_queue, owner_of_dead_letters) in [("ann", "bob"), ("ann", "root"), ("root", "root")] {
        let mut fixture = Fixture::default();
        let users =
            [("ann", &[][..]), ("bob", &[]), ("root", &["admin"])].map(|it| (it.0, fixture.stored_user(it.0, it.1)));
        let actor = |user| &users.iter().find(|it| it.0 == user).unwrap().1;
        fixture.set_quota(QUOTA);
        for (queue, owner) in [("q", owner_of_queue), ("q.dlq", owner_of_dead_letters)] {
            fixture
                .operate_as(actor(owner), Operation::CreateQueue { queue: name(queue), settings: Vec::new() })
                .unwrap();
        }
        for _ in 0..4 {
            fixture.fill(actor("ann"), Target::Queue("q"), SendOptions::default());
            fixture.dead_letter_all(actor("ann"), "q");
        }
        assert!(fixture.stored_bytes() < QUOTA * 31 / 32, "{owner_of_queue}, {owner_of_dead_letters}");
    }
}

#[test]
fn due_publish_waits_for_the_share_of_a_subscriber_that_must_get_it() {
    let mut fixture = Fixture::default();
    let ann = fixture.stored_user("ann", &["publish topic:news", "subscribe topic:news", "manage topic:news"]);
    fixture.set_quota(QUOTA);
    let inboxes = ["a", "b", "c"].map(|client| {
        let inbox = fixture.register_as(&ann, client);
        fixture.request_as(&ann, samples::subscribe(fixture.new_id(), client, "news", WhenFull::Reject));
        inbox
    });
    fixture.fill(&ann, Target::Topic("news"), delayed());
    let accepted = fixture.state.catalog.accounts.cluster.of(Resource::DelayedMessages).count as usize;
    fixture.pass(10);
    assert!(fixture.stored_bytes() < QUOTA * 7 / 8 && fixture.account(&ann).suspended_messages > 0);
    let mut received = 0;
    while received < accepted {
        let pending = inboxes.map(|inbox| fixture.pending(inbox).len());
        assert!(pending[0] > 0 && pending == [pending[0]; 3], "{pending:?} after {received} of {accepted}");
        received += pending[0];
        for client in ["a", "b", "c"] {
            fixture.operate_as(&ann, Operation::Purge(Address::Inbox(name(client)))).unwrap();
        }
        fixture.pass(60_000);
    }
    assert_eq!((received, fixture.account(&ann).suspended_messages), (accepted, 0));
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn clients_of_one_user_do_not_get_the_broadcasts_of_another_rejected() {
    let mut fixture = Fixture::default();
    let greedy = fixture.stored_user("greedy", &[]);
    let modest = fixture.stored_user("modest", &[]);
    let producers = [&greedy, &modest].map(|user| fixture.open_as(user));
    fixture.flood(&greedy, FANOUT_MAX as u64, |id| register(u128::from(id + 1) << 64, id.to_string().leak()));
    let sequence = Sequence(1);
    let confirmed = Sequence(0);
    let to = Target::Broadcast;
    let options = SendOptions::default();
    let [own, other] =
        producers.map(|producer| Command::SendWithOptions { producer, sequence, confirmed, to: to.clone(), options });
    let commands = [Command::ActAs(modest), register(1, "modest"), Command::ActAs(greedy.clone())];
    let as_modest = commands[0].clone();
    let mut commands = Vec::from_iter(commands.map(|it| (it, &b""[..])));
    commands.extend([(own, &b"\0"[..]), (as_modest, b""), (other, b"\0")]);
    let inboxes = FANOUT_PER_USER_MAX as u32 + 1;
    let full = (FANOUT_MAX - FANOUT_PER_USER_MAX) as u32;
    let too_many = SendRejection::TooManyInboxes { inboxes: FANOUT_MAX as u32 + 1, limit: FANOUT_MAX as u32 };
    assert_eq!(
        outcomes(fixture.run(&commands)),
        [Ok(SendOutcome::Rejected(too_many)), Ok(SendOutcome::Reached { inboxes, full })]
    );
}

#[test]
fn deleted_idempotency_keys_leave_the_disk() {
    let mut fixture = Fixture::default();
    let admin = server(DEFAULT);
    fixture.register("bob");
    let producer = fixture.open_as(&admin);
    for key in 0..8 {
        let options = SendOptions { idempotency_key: Some(key), ..SendOptions::default() };
        fixture.send_as(&admin, producer, Target::Client("bob"), options);
    }
    fixture
        .operate_as(
            &admin,
            Operation::DeleteObjects { user: None, resource: Resource::IdempotencyKeys, key: None, as_of: None },
        )
        .unwrap();
    assert_eq!(fixture.state.index.keys.record().count, 0);
}

#[test]
fn repeated_declaration_keeps_an_operators_replacement_of_a_schedule() {
    let mut fixture = Fixture::default();
    let application = fixture.stored_user("web", &["publish topic:>"]);
    let operator = server(DEFAULT);
    for (actor, declared_ms, kept_ms) in
        [(&application, 1000, 1000), (&operator, 2000, 2000), (&application, 1000, 2000), (&application, 3000, 3000)]
    {
        let schedule = Schedule::new(Timing::Interval { every_ms: declared_ms }, Address::Topic(name("ticks")), "");
        fixture.operate_as(actor, Operation::PutSchedule { name: name("tick"), schedule: Box::new(schedule) }).unwrap();
        let answer = fixture.state.answer(&Grants::unrestricted(DEFAULT), &Query::Schedule(name("tick")), Time(0), 0);
        let Ok((Answer::Schedule(info), _)) = answer else { panic!("{answer:?}") };
        assert_eq!(info.schedule.timing, Timing::Interval { every_ms: kept_ms });
    }
}
