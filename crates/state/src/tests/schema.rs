//! Checks that every change to a released record names its release.

#[path = "../../../proto/tests/wire_golden/schema.rs"]
mod tracer;

use restante_proto::Release;
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::security::permission::Permission;

use self::tracer::Schema;
use crate::catalog::accounting::accounts;
use crate::catalog::messaging::{cursors, topics};
use crate::catalog::mqtt::{last_values, sessions, wills};
use crate::catalog::queuing::{consumers, releases, schedules};
use crate::catalog::security::access;
use crate::checkpoint::values;
use crate::index::records::Kind;
use crate::index::{
    annotations, delays, inline, keys, log, ranks, ready, remembered, results, runs, tables, tiered, timers,
};
use crate::index::{jobs, letters, relations, summaries};

#[test]
fn every_change_to_a_released_record_names_its_release() {
    tracer::check_frozen_releases(add_records);
}

fn add_records(schema: &mut Schema, release: Release) {
    for kind in Kind::ALL.iter().filter(|kind| kind.since() <= release) {
        let bytes = Vec::from_iter(kind.bytes().iter().map(|byte| format!("{byte:03}")));
        let name = &format!("record {}", bytes.join("."));
        match kind {
            Kind::Meta => schema.root::<values::MetaRecord>(name),
            Kind::Progress => schema.root::<values::ProgressRecord>(name),
            Kind::Disk => schema.root::<u64>(name),
            Kind::Registration => schema.root::<values::RegistrationRecord<'_>>(name),
            Kind::Inbox => schema.root::<values::InboxRecord<'_>>(name),
            Kind::Producer => schema.root::<values::OwnedProducerRecord>(name),
            Kind::Server => schema.root::<values::ServerRecord<'_>>(name),
            Kind::Retired | Kind::Contents => schema.root::<()>(name),
            Kind::Topic => schema.root::<values::TopicRecord<'_>>(name),
            Kind::Subscriber | Kind::Subscription => schema.root::<topics::Subscribed>(name),
            Kind::Settings => schema.root::<InboxSettings>(name),
            Kind::Consumer => schema.root::<consumers::QueueConsumer>(name),
            Kind::LeasePage => schema.root::<crate::catalog::queuing::leases::LeasePage>(name),
            Kind::Cursor => schema.root::<cursors::Cursor>(name),
            Kind::Access => schema.root::<access::Summary>(name),
            Kind::Namespace => schema.root::<access::NamespaceRecord>(name),
            Kind::Role => schema.root::<Vec<Permission>>(name),
            Kind::User => schema.root::<access::User>(name),
            Kind::Token => schema.root::<access::Token>(name),
            Kind::Session => schema.root::<sessions::StoredSession>(name),
            Kind::Will => schema.root::<wills::WatchedWill>(name),
            Kind::WillMark => schema.root::<wills::Mark>(name),
            Kind::LastValue => schema.root::<last_values::StoredValue>(name),
            Kind::Account => schema.root::<accounts::AccountRecord>(name),
            Kind::Schedule => schema.root::<schedules::StoredSchedule>(name),
            Kind::Routing => schema.root::<crate::catalog::amqp::exchanges::RoutingObject>(name),
            Kind::Release => schema.root::<releases::StoredRelease>(name),
            Kind::Globals => schema.root::<values::GlobalsRecord>(name),
            Kind::EndedFilters => schema.root::<topics::EndedFilters>(name),
            Kind::Messages => schema.root::<tables::IndexRecord>(name),
            Kind::Run => schema.root::<runs::Run>(name),
            Kind::Span => schema.root::<(log::Span, Option<inline::InlineRecord<'_>>)>(name),
            Kind::Retained => schema.root::<tables::RetainedMessage>(name),
            Kind::Timer => schema.root::<timers::Timer>(name),
            Kind::Annotation => schema.root::<annotations::Annotation>(name),
            Kind::Chain => schema.root::<annotations::ChainEnd>(name),
            Kind::Ready => schema.root::<ready::ReadyRange>(name),
            Kind::Due => schema.root::<delays::Due>(name),
            Kind::IdempotencyKey => schema.root::<keys::KeyedSend>(name),
            Kind::Request => schema.root::<remembered::RequestResult>(name),
            Kind::Rank => schema.root::<ranks::RankNode>(name),
            Kind::Late => schema.root::<annotations::LateJob>(name),
            Kind::Ended => schema.root::<results::EndedJobs>(name),
            Kind::EndOrder => schema.root::<results::EndOrder>(name),
            Kind::Summaries => schema.root::<summaries::Summaries>(name),
            Kind::Node => schema.root::<relations::Node>(name),
            Kind::DependsOn => schema.root::<relations::DependsOn>(name),
            Kind::Dependent => schema.root::<relations::Dependent>(name),
            Kind::KeptResult => schema.root::<relations::KeptResult>(name),
            Kind::Mark => schema.root::<relations::Mark>(name),
            Kind::UniqueJob => schema.root::<relations::UniqueJob>(name),
            Kind::DeadJob => schema.root::<jobs::DeadJob>(name),
            Kind::TaskStats => schema.root::<restante_proto::job::statistics::TaskStats>(name),
            Kind::HeldSlots => schema.root::<jobs::HeldSlots>(name),
            Kind::SlotWaiter => schema.root::<jobs::SlotWaiter>(name),
            Kind::WaitingLetter => schema.root::<letters::WaitingLetter>(name),
            Kind::CancelledRow => schema.root::<crate::index::cancelled::CancelledRow>(name),
            Kind::ParkedLetter => schema.root::<letters::ParkedLetter>(name),
            Kind::HeldCopy => schema.root::<crate::index::held_copies::HeldCopy>(name),
            Kind::InLine => schema.root::<relations::InLine>(name),
            Kind::Head => schema.root::<letters::Head>(name),
            Kind::Tiered => schema.root::<tiered::TieredRow>(name),
            Kind::Connection => schema.root::<crate::catalog::amqp::connections::Connection>(name),
        };
    }
}
