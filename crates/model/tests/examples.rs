//! What generated histories do not show: that the comparison notices differences, and the rules of the gate.

use bytes::{Bytes, BytesMut};
use restante_model::conformance::follow;
use restante_model::{Model, Need, needs};
use restante_proto::messaging::sharing::{Address, Target, WhenFull};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::samples;
use restante_proto::security::access::AccessChange;
use restante_proto::security::auth::{Actor, Subject};
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::{Id, IdBase, Name, NamespaceId, Origin, Scope, Sequence, Time};
use restante_state::StateMachine;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn first_entry(commands: &[Command<'_>]) -> Bytes {
    let mut frames = BytesMut::new();
    commands.iter().for_each(|command| command.put(&mut frames, &[]));
    let origin = Origin { replica_id: 1, boot: 1 };
    let bytes = frames.len() as u32;
    let commands = commands.len() as u32;
    let header = BatchHeader { scope: Scope::DEFAULT, origin, sequence: 1, bytes, commands, formed_at: Some(Time(0)) };
    encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }])
}

#[test]
fn missing_surplus_reordered_and_wrong_effects_are_mismatches() {
    let send = Command::Send { producer: Id::at(1, 1), sequence: Sequence(1), confirmed: Sequence(0), to: "bob" };
    let entry = first_entry(&[samples::register(1, "bob", "a"), samples::open_producer(2, "bob"), send]);
    let mut effects = Vec::new();
    StateMachine::new().apply_entry(1, &entry, &mut |effect| effects.push(format!("{effect:?}"))).unwrap();
    let check = |effects: &[String]| follow(&mut Model::new(IdBase(0)), 1, &entry, effects);
    check(&effects).unwrap();
    for at in 0..effects.len() {
        assert_eq!(check(&[&effects[..at], &effects[at + 1..]].concat()).unwrap_err().actual, None);
        assert_eq!(check(&[&effects[..=at], &effects[at..]].concat()).unwrap_err().expected, None);
    }
    check(&Vec::from_iter(effects.iter().rev().cloned())).unwrap_err();
    let wrong = check(&Vec::from_iter(effects.iter().map(|it| it.replace("Offset(1)", "Offset(2)")))).unwrap_err();
    assert!(wrong.to_string().contains("for message 65538 from bob in inbox bob"), "{wrong}");
}

#[test]
fn request_needs_all_of_its_permissions_in_the_users_own_namespace() {
    let permissions = ["manage client:${user}", "send queue:jobs", "subscribe topic:a.*"].map(|it| it.parse().unwrap());
    let role = AccessChange::CreateRole { role: name("worker"), permissions: permissions.into() };
    let mut model = Model::new(IdBase(0));
    model.apply(1, &first_entry(&[Operation::Access(role).command(1)]));
    let subject = Subject {
        namespace: NamespaceId::DEFAULT,
        name: name("bob"),
        kind: restante_proto::security::auth::UserKind::External(restante_proto::security::auth::Claims::permanent(
            vec![name("worker")],
        )),
    };
    let bob = Actor { namespace: NamespaceId::DEFAULT, subject: Some(subject.into()) };
    let send = |sender, queue, reply_to: &str| {
        needs::send(sender, &Target::Queue(queue), &encode_content(&vec![("Reply-To".into(), reply_to.into())], b""))
    };
    let subscribe = |filter, when_full| {
        needs::operation(&Operation::Subscribe {
            subscriber: Address::Inbox(name("bob")),
            filter: name(filter),
            when_full,
        })
    };
    for (needs, is_allowed) in [
        (send("bob", "jobs", "bob"), true),
        (send("anonymous", "jobs.dlq", "eve.replies-0123456789abcdef"), true),
        (send("eve", "jobs", "bob"), false),
        (send("bob", "other", "bob"), false),
        (send("bob", "jobs", "eve"), false),
        (subscribe("a.b", WhenFull::Skip), true),
        (subscribe("a.b", WhenFull::Reject), false),
        (subscribe("a.>", WhenFull::Skip), false),
        (vec![Need::User(name("bob"))], false),
    ] {
        assert_eq!(model.authorize(&bob, &needs).is_ok(), is_allowed, "{needs:?}");
        assert!(model.authorize(&Actor { namespace: NamespaceId(1), ..bob.clone() }, &needs).is_err(), "{needs:?}");
    }
    assert!(
        Model::new(IdBase(0)).has_lost_permission(&model, &bob, None) && !model.has_lost_permission(&model, &bob, None)
    );
}
