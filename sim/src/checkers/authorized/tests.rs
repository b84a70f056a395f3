use restante_proto::access::NamespaceQuotas;

use super::*;
use crate::history::AccessOutcome::{Allowed, Denied, Failed, KeyTaken, Limited, Missing, Unauthenticated};
use crate::history::{Entry, Process};

/// The credentials of `red/ann`, `blue/ann` and the victim in [`Script::new`].
const ANN: u64 = 3;
const BLUE_ANN: u64 = 6;
const KEEPER: u64 = 8;

fn queue(name: &str) -> Resource {
    Resource(Kind::Queue, name.to_owned())
}

fn topic(name: &str) -> Resource {
    Resource(Kind::Topic, name.to_owned())
}

fn send(to: Resource) -> Attempt {
    Attempt::Send { from: "anonymous".to_owned(), to, reply_to: None }
}

/// A history in which each event takes a second, and each change one log entry.
#[derive(Clone, Default)]
struct Script {
    events: Vec<AccessEvent>,
    index: u64,
    /// Number of entries that the server of the next calls has not applied.
    lag: u64,
}

impl Script {
    fn new() -> Self {
        let mut script = Self::default();
        for namespace in ["red", "blue"] {
            let permissions = vec!["send queue:*", "consume queue:jobs.${user}", "manage queue:jobs.${user}"];
            script.change_in(namespace, Change::CreateRole("role", permissions));
            script.change_in(namespace, Change::CreateUser("ann", vec!["role"]));
            script.change_in(namespace, Change::CreateToken("ann", None));
        }
        script.change(Change::CreateUser(VICTIM, vec!["role"])).change(Change::CreateToken(VICTIM, None));
        script
    }

    fn change_in(&mut self, namespace: &'static str, change: Change) -> &mut Self {
        self.index += 1;
        self.events.push(AccessEvent::Changing { namespace, change });
        self.events.push(AccessEvent::Changed { is_applied: true, index: self.index });
        self
    }

    fn change(&mut self, change: Change) -> &mut Self {
        self.change_in("red", change)
    }

    fn start(&mut self, credential: u64, attempt: Attempt) -> u64 {
        let (call, applied) = (self.events.len() as u64, self.index - self.lag);
        self.events.push(AccessEvent::Calling { call, credential, attempt, opened: applied, applied });
        call
    }

    fn call(&mut self, credential: u64, attempt: Attempt, verdict: AccessOutcome) -> u64 {
        let call = self.start(credential, attempt);
        self.events.push(AccessEvent::Returned { call, verdict });
        call
    }

    fn violations(&self) -> String {
        let process = Process { client: "client1".to_owned(), generation: 1 };
        let entry = |(at, event): (u64, &AccessEvent)| Entry {
            at: Duration::from_secs(at),
            process: process.clone(),
            observation: Observation::Access(event.clone()),
        };
        check(&History { entries: (0..).zip(&self.events).map(entry).collect(), ..History::default() }).join("\n")
    }

    /// The violations if this call follows.
    fn after(&self, credential: u64, attempt: Attempt, verdict: AccessOutcome) -> String {
        let mut script = self.clone();
        script.call(credential, attempt, verdict);
        script.violations()
    }

    /// The violations if `red/ann` then finds a message in her queue.
    fn after_reading(&self, message: u64, from: &str) -> String {
        let mut script = self.clone();
        let call = script.call(ANN, Attempt::Read(queue("jobs.ann")), Allowed);
        script.events.push(AccessEvent::Shown { call, message, from: from.to_owned() });
        script.violations()
    }
}

#[test]
fn call_is_allowed_exactly_with_its_permissions() {
    let mut script = Script::new();
    script.change(Change::Grant("role", "subscribe topic:news.*"));
    let reply_to = Attempt::Send { from: "anonymous".to_owned(), to: queue("jobs"), reply_to: Some("bob") };
    for (attempt, is_permitted) in [
        (Attempt::Read(queue("jobs.ann")), true),
        (Attempt::Read(queue("jobs.ann.dlq")), true),
        (Attempt::Read(queue("jobs.bob")), false),
        (Attempt::Describe(queue("jobs")), false),
        (Attempt::SendAs("bob".to_owned()), false),
        (reply_to, false),
        (Attempt::Subscribe(queue("jobs.ann"), "news.*"), true),
        (Attempt::Subscribe(queue("jobs.ann"), "news.>"), false),
        (Attempt::Subscribe(queue("jobs.bob"), "news.*"), false),
        (Attempt::Redrive(queue("jobs.ann"), queue("jobs")), true),
        (Attempt::DeadLetterTo(queue("jobs"), queue("jobs.ann")), false),
        (Attempt::Enter("blue"), false),
        (Attempt::UseForeign("a producer"), false),
    ] {
        assert_eq!(script.after(ANN, attempt.clone(), Allowed).is_empty(), is_permitted, "{attempt:?}");
        assert_eq!(script.after(ANN, attempt.clone(), Denied).is_empty(), !is_permitted, "{attempt:?}");
    }
    assert!(script.after(BLUE_ANN, Attempt::Read(topic("news.ann")), Allowed).contains("without a valid"));
}

#[test]
fn revocation_counts_once_the_server_has_applied_it() {
    for revocation in [
        Change::Revoke("role", "consume queue:jobs.${user}"),
        Change::SetRoles("ann", Vec::new()),
        Change::SetDisabled("ann", true),
        Change::DeleteUser("ann"),
        Change::RevokeToken(ANN),
        Change::DeleteNamespace,
    ] {
        let (mut script, stay) = (Script::new(), Attempt::Stay(Some(queue("jobs.ann"))));
        script.change(revocation);
        assert!(script.after(ANN, stay.clone(), Allowed).contains("more than a second after a revocation"));
        script.lag = 1;
        assert_eq!(script.after(ANN, stay, Allowed), "");
    }
}

#[test]
fn grant_counts_at_every_server_once_it_is_acked() {
    let mut script = Script::new();
    script.change(Change::Grant("role", "consume queue:jobs")).lag = 1;
    assert!(script.after(ANN, Attempt::Read(queue("jobs")), Denied).contains("with every permission"));
}

#[test]
fn credential_is_accepted_until_it_expires_or_is_replaced() {
    let mut script = Script::new();
    script.change(Change::CreateToken("ann", Some(1000))).change(Change::CreateToken("ann", Some(1_000_000)));
    script.change(Change::SetPassword("ann")).change(Change::SetPassword("ann"));
    for (credential, is_valid) in [(9, false), (10, true), (11, false), (12, true)] {
        assert_eq!(script.after(credential, Attempt::LogIn, Allowed).is_empty(), is_valid, "{credential}");
        assert_eq!(script.after(credential, Attempt::LogIn, Unauthenticated).is_empty(), !is_valid, "{credential}");
    }
}

#[test]
fn shown_message_was_permitted_in_the_same_namespace() {
    let mut script = Script::new();
    let own = script.call(ANN, send(queue("jobs.ann")), Allowed);
    let foreign = script.call(BLUE_ANN, send(queue("jobs.ann")), Allowed);
    let elsewhere = script.call(ANN, send(queue("jobs")), Allowed);
    let admitted = script.start(ANN, send(queue("jobs.ann")));
    script.change(Change::Revoke("role", "send queue:*"));
    let (denied, late) =
        (script.call(ANN, send(queue("jobs.ann")), Denied), script.start(ANN, send(queue("jobs.ann"))));
    assert_eq!(script.after_reading(own, "anonymous") + &script.after_reading(admitted, "anonymous"), "");
    assert!(script.after_reading(own, "bob").contains("another sender"));
    for (message, problem) in [
        (foreign, "another namespace"),
        (elsewhere, "lead it there"),
        (denied, "not permitted"),
        (late, "not permitted"),
    ] {
        assert!(script.after_reading(message, "anonymous").contains(problem), "{problem}");
    }
}

#[test]
fn subscription_yields_only_what_its_maker_may_read() {
    let mut script = Script::new();
    script.change(Change::Grant("role", "publish topic:>")).change(Change::Grant("role", "subscribe topic:news.*"));
    script.start(ANN, Attempt::Subscribe(queue("jobs.ann"), "news.*"));
    let before = script.call(ANN, send(topic("news.bob")), Allowed);
    let outside = script.call(ANN, send(topic("log")), Allowed);
    script.change(Change::Revoke("role", "subscribe topic:news.*"));
    script.start(ANN, Attempt::Subscribe(queue("jobs.ann"), ">"));
    let after = script.call(ANN, send(topic("news.bob")), Allowed);
    assert_eq!(script.after_reading(before, "anonymous"), "");
    for message in [outside, after] {
        assert!(script.after_reading(message, "anonymous").contains("lead it there"));
    }
}

#[test]
fn resources_are_listed_created_and_deleted_only_with_permission() {
    let mut script = Script::new();
    script.change(Change::Create(queue("jobs"))).change(Change::Create(queue("jobs.ann")));
    let listing = |credential, name| {
        let mut script = script.clone();
        let call = script.call(credential, Attempt::List(Kind::Queue), Allowed);
        script.events.push(AccessEvent::Listed { call, resource: queue(name) });
        script.violations()
    };
    assert_eq!(listing(ANN, "jobs.ann"), "");
    assert!(listing(ANN, "jobs").contains("may not see"));
    assert!(listing(BLUE_ANN, "jobs.ann").contains("allowed to create"));
    script.start(BLUE_ANN, Attempt::Delete(queue("jobs.ann")));
    assert!(script.after(ANN, Attempt::Read(queue("jobs.ann")), Missing).contains("allowed to delete"));
    script.start(ANN, Attempt::Delete(queue("jobs.ann")));
    assert_eq!(script.after(ANN, Attempt::Read(queue("jobs.ann")), Missing), "");
}

#[test]
fn tenants_do_not_disturb_each_other() {
    let (mut script, failed) = (Script::new(), || Failed("ProducerClosed".to_owned()));
    assert_eq!(script.after(ANN, send(queue("jobs")), failed()), "");
    assert!(script.after(KEEPER, send(queue("jobs")), failed()).contains("no other user"));
    assert!(script.after(ANN, send(queue("jobs")), KeyTaken).contains("idempotency key"));
    script.change(Change::SetQuotas(NamespaceQuotas { storage_bytes: Some(1), ..NamespaceQuotas::default() }));
    assert_eq!(script.after(ANN, send(queue("jobs")), Limited), "");
    assert!(script.after(BLUE_ANN, send(queue("jobs")), Limited).contains("without quotas"));
    script.events.push(AccessEvent::Emptied { namespace: "red", stored_bytes: 70 });
    assert!(script.violations().contains("70 bytes"));
}
