//! Compares what the broker reads from the state machine with the model.

use restante_proto::job::search::JobSearch;
use restante_proto::limits::STANDSTILL_MS;
use restante_proto::monitoring::explanation::{Step, WhySubject};
use restante_proto::monitoring::overview::{Details, Item, Listing, Overview};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::access::AccessQuery;
use restante_proto::security::auth::{Login, Proof};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Offset, Sequence, Tag, Time};
use restante_state::{RequestError, Scan};

use super::draw::Draw;
use super::replica::Replica;
use crate::answers::jobs::sum_counts;
use crate::answers::normalize::{Normalizer, without_hash};
use crate::{Attachment, Messages, Model, Role};

/// Compares a random sample of reads.
pub(super) fn compare(replica: &Replica, draw: &Draw<'_>, has_routing: bool) {
    let state = &replica.state;
    let model = draw.model;
    let now = draw.model.now.utc;
    let hash = draw.token();
    let login = draw.login();
    let namespace = draw.actor.namespace;
    assert_eq!(state.login_with_token(hash, now).map(|(login, _)| login), model.login_with_token(hash, now));
    assert_eq!(state.grants(&login, namespace, now).map(|it| it.actor().clone()), model.act_as(&login, namespace, now));
    let name = draw.dice.pick(&["alice", "other/alice", "admin"]);
    let login = state.login_with_password(name).map(|(_, login)| login).filter(|it| state.check_login(it, now).is_ok());
    assert_eq!(login, model.login_with_password(name, |_| true).ok());
    for at in [Default::default(), now] {
        assert_eq!(state.login_with_certificate(name, at, now), model.login_with_certificate(name, at, now));
    }
    let servers =
        model.servers.members.iter().map(|(name, it)| (name, &it.address, it.replica_id, it.drained, &it.zone));
    assert!(state.servers().map(|(name, it)| (name, &it.address, it.replica_id, it.drained, &it.zone)).eq(servers));
    for key in [[1; 32], [2; 32]] {
        assert_eq!(state.removed_server_with_key(key).is_some(), model.servers.is_removed_key(key));
    }
    assert_eq!(state.max_voters(), model.servers.max_voters);
    assert_eq!((state.feature_level(), state.request_results()), (model.feature_level, model.requests.count()));
    compare_totals(replica, model);
    assert_eq!((state.totals().exchanges, state.totals().bindings), (model.exchanges.count(), model.bindings.count()));
    compare_timers(replica, model);
    compare_inbox(replica, draw);
    compare_leases(replica, draw);
    compare_producer(replica, draw);
    let grants = match draw.actor.subject.clone() {
        Some(subject) => state.grants(&Login { subject, proof: Proof::Jwt, expires_at: None }, namespace, now).ok(),
        None => Some(Grants::unrestricted(namespace)),
    };
    if let Some(grants) = grants {
        (0..5).for_each(|_| compare_query(replica, model, &grants, &draw.query()));
        compare_query(replica, model, &grants, &Query::Routing(draw.dry_run(has_routing).into()));
        compare_query(replica, model, &grants, &draw.explanation_query());
        if draw.end(|_| true).is_some() {
            draw.bridge_queries().iter().for_each(|query| compare_query(replica, model, &grants, query));
        }
        // The model does not predict standstills, but the scan must succeed in every state.
        let later = Time(model.now.elapsed.0 + draw.dice.pick(&[0, 2 * STANDSTILL_MS]));
        state.finish(Scan::standstills(&grants, later, drop)).expect("a readable checkpoint");
        if has_routing {
            (0..2).for_each(|_| compare_query(replica, model, &grants, &Query::Routing(draw.routing_query().into())));
        }
    }
}

fn compare_query(replica: &Replica, model: &Model, grants: &Grants, query: &Query) {
    let state = &replica.state;
    let normalizer = Normalizer { keeps_ages: true };
    let expected = model.answer_with_messages(grants.actor(), query);
    let actual = match (query, &expected) {
        // The broker checks permissions, and limits the listing of tokens to the caller.
        (_, Err(ErrorCode::PermissionDenied { .. } | ErrorCode::Unauthenticated(_))) => return,
        (Query::Access(AccessQuery::Tokens { user: None, .. }), _) if !grants.is_admin() => return,
        // The broker also chooses the items of an overview.
        (Query::Overview(query), Ok((Answer::Overview(overview), _))) => {
            overview.items.iter().for_each(|item| compare_summary(replica, grants, query.listing, item));
            let read =
                |item: &Item| state.finish(Scan::overview_item(grants, query.listing, &item.name, Time(0))).ok()?;
            let items = overview.items.iter().filter_map(read).collect();
            Ok((Answer::Overview(Overview { items, ..*overview }), Messages::new()))
        }
        (Query::Read { .. }, Ok((Answer::Read { next, .. }, messages)))
            if messages.first().is_some_and(|(it, _)| model.destinations[&next.log].messages[&it.offset].is_tiered) =>
        {
            return compare_tiered_read(replica, model, grants, query);
        }
        _ => match state.answer(grants, query, Time(0), usize::MAX) {
            Ok((answer, runs)) => Ok((answer, replica.messages(&runs))),
            Err(RequestError::Rejected(code)) => Err(code),
            Err(RequestError::Read(error)) => panic!("{query:?}: {error}"),
        },
    };
    if let (Query::Jobs(search), Ok(_)) = (query, &expected) {
        compare_search(replica, model, grants, search);
    }
    if let (Query::Why(WhySubject::Job(_)), Ok((Answer::Why(actual), _)), Ok((Answer::Why(expected), _))) =
        (query, &actual, &expected)
    {
        compare_chain(query, &actual.waits[0].steps, &expected.waits[0].steps);
    }
    let has_order = !matches!(query, Query::Scheduled { to: None, .. });
    let comparable = |(answer, messages)| (normalizer.answer(answer), has_order.then_some(messages));
    assert_eq!(actual.map(comparable), expected.map(comparable), "{query:?}: the model's answer is on the right");
}

/// The state machine continues a chain with examples, which the model does not predict.
fn compare_chain(query: &Query, actual: &[Step], expected: &[Step]) {
    let link = |step: &Step| (step.cause, step.queue.clone(), step.job);
    assert_eq!(
        Vec::from_iter(actual.iter().take(expected.len()).map(link)),
        Vec::from_iter(expected.iter().map(link)),
        "{query:?}: the model's chain is on the right"
    );
}

/// Reads all pages of a search. They are so small that counts need several too.
fn compare_search(replica: &Replica, model: &Model, grants: &Grants, search: &JobSearch) {
    let mut from = search.from;
    let mut jobs = Vec::new();
    let mut counts = Vec::new();
    let as_of = loop {
        let query = Query::Jobs(Box::new(JobSearch { from, ..search.clone() }));
        let max_bytes = if search.limit == 0 { 1000 } else { 4000 };
        let Ok((Answer::Jobs(page), _)) = replica.state.answer(grants, &query, Time(0), max_bytes) else {
            panic!("{query:?} has failed")
        };
        jobs.extend(page.jobs);
        counts.extend(page.counts);
        let Some(next) = page.next else { break page.as_of };
        assert_ne!(from.replace(next), Some(next), "{query:?} makes no progress");
    };
    let mut expected = model.first_page(grants.actor(), search).expect("the search is valid");
    if search.limit > 0 {
        expected.jobs = model.search(
            model.queue(grants.namespace(), &search.queue).expect("the queue exists"),
            &search.filter,
            as_of,
        );
    }
    jobs.iter_mut().chain(&mut expected.jobs).for_each(without_hash);
    assert_eq!(
        (jobs, sum_counts(counts)),
        (expected.jobs, expected.counts),
        "{search:?}: the model's answer is on the right"
    );
}

/// A read that starts in the object store has the model's messages up to the end of their object.
fn compare_tiered_read(replica: &Replica, model: &Model, grants: &Grants, query: &Query) {
    let page = replica.state.tiered_page(grants, query).expect("a valid read").expect("a tiered page");
    let (_, object) =
        model.destinations[&page.next.log].topic.objects.range(Offset(page.offsets[0].start)..).next().unzip();
    assert_eq!(Some(&page.object), object, "{query:?}");
    let mut shorter = query.clone();
    let offsets = Vec::from_iter(page.offsets.into_iter().flatten().map(Offset));
    if let (Query::Read { limit, .. }, Ok((_, all))) = (&mut shorter, model.answer_with_messages(grants.actor(), query))
    {
        *limit = all.iter().filter(|(delivery, _)| delivery.offset <= page.object.last).count() as u32;
    }
    let expected = model.answer_with_messages(grants.actor(), &shorter);
    assert_eq!(
        Ok((Answer::Read { next: page.next, missed: page.missed, end: page.end }, offsets)),
        expected.map(|(answer, messages)| (answer, Vec::from_iter(messages.iter().map(|(it, _)| it.offset)))),
        "{query:?}: the model's answer is on the right"
    );
}

/// Compares the totals that the status and the metrics show, which leave out internal objects.
fn compare_totals(replica: &Replica, model: &Model) {
    let totals = replica.state.visible_totals();
    let all = || model.destinations.values();
    let with_role = |role: Role| all().filter(move |it| it.role == role);
    let counted = || with_role(Role::Client).chain(with_role(Role::Queue));
    // The status sums the queues by namespace, so those of a deleted one stop counting at once.
    let queues = with_role(Role::Queue).filter(|it| model.namespaces.contains_key(&it.namespace));
    for (name, actual, expected) in [
        ("clients", totals.clients, with_role(Role::Client).count()),
        ("queues", totals.queues, with_role(Role::Queue).count()),
        ("producers", totals.producers, model.producers.values().filter(|it| !it.is_internal()).count()),
        ("consumers", totals.queue_consumers, model.consumers.values().filter(|it| !it.has_ended()).count()),
        ("connections", totals.connections, model.connections.size()),
        ("cursors", totals.cursors, all().map(|it| it.topic.cursors.size()).sum()),
        ("backlog", totals.backlog, counted().map(|it| it.messages.size()).sum()),
        ("backlog bytes", totals.backlog_bytes, counted().map(|it| it.content_bytes() as usize).sum()),
        (
            "queue backlog",
            replica.state.finish(Scan::queue_backlog()).expect("a usable state"),
            queues.map(|it| it.messages.size()).sum(),
        ),
    ] {
        assert_eq!(actual, expected as u64, "{name}: the model's total is on the right");
    }
}

/// Compares what makes the leader propose ticks and the steps of schedules.
fn compare_timers(replica: &Replica, model: &Model) {
    assert_eq!(replica.state.has_leases(), model.has_leases(), "whether a lease or a grace period is running");
    let mut due = Vec::from_iter(model.schedules.iter().filter(|(_, it)| it.due.is_some_and(|at| at <= model.now.utc)));
    due.sort_by_key(|(_, stored)| (stored.owner.namespace, stored.due));
    let namespaces = replica.state.namespaces_with_due_schedules(model.now.utc);
    let actual = namespaces.flat_map(|namespace| replica.state.due_schedules(namespace, model.now.utc));
    assert_eq!(
        Vec::from_iter(actual.map(|it| (it.id, it.revision, it.handled_up_to))),
        Vec::from_iter(due.into_iter().map(|(id, it)| (*id, it.revision, it.status.handled_up_to))),
        "the due schedules: those of the model are on the right"
    );
}

/// Compares the figures by which overviews and metrics rank and sum an item.
fn compare_summary(replica: &Replica, grants: &Grants, listing: Listing, item: &Item) {
    let (lag, stalled_ms, is_dead_letter_queue) = match &item.details {
        Details::Topic(topic) => (topic.lag(), 0, false),
        Details::Queue(it) => (0, it.stalled_consumer.as_ref().map_or(0, |it| it.stalled_ms), it.is_dead_letter_queue),
        Details::Client(_) => (0, 0, false),
    };
    let mut actual = None;
    let scanned = replica.state.finish(Scan::summaries(grants, listing, Some(&item.name), Time(0), |it| {
        actual = Some((it.depth, it.lag(), it.stalled_ms, it.is_dead_letter_queue))
    }));
    scanned.expect("a readable checkpoint");
    assert_eq!(
        actual,
        Some((item.stats.held(), lag, stalled_ms, is_dead_letter_queue)),
        "the summary of {}",
        item.name
    );
}

fn compare_inbox(replica: &Replica, draw: &Draw<'_>) {
    let Some(client) = draw.inbox() else { return };
    let view = replica.state.consumer(client.id).expect("the client is registered");
    assert_eq!((view.epoch, view.acked, view.end), (client.inbox.epoch, client.floor(), client.end));
    assert_eq!(view.attached, client.inbox.consumer.as_ref().is_some_and(Attachment::is_receiving));
    let after = Offset(draw.offset(client).0.saturating_sub(2));
    let limit = draw.limit();
    let first = Offset(after.0 + 1);
    let last = Offset(after.0 + 3);
    let runs = replica.state.backlog(client.id, first, limit as usize, usize::MAX).expect("a readable checkpoint");
    assert_eq!(replica.messages(&runs), client.backlog(after, limit).1, "{}", client.place());
    assert_eq!(
        replica.state.unacked(client.id, first, last).ok(),
        Some(client.messages.range(first..=last).count() as u64)
    );
}

fn compare_leases(replica: &Replica, draw: &Draw<'_>) {
    let Some((id, consumer)) = draw.consumer() else { return };
    let runs = replica.state.leased(id, Tag(0), usize::MAX, usize::MAX).expect("a readable checkpoint");
    let actual = runs.iter().flat_map(|run| (run.tag.0..).zip(run.deliveries.iter().map(Some)));
    let expected = consumer
        .leases
        .iter()
        .filter(|(_, it)| !it.is_cancelled)
        .map(|(tag, it)| (tag.0, draw.model.destinations[&consumer.queue.id].delivery(it.offset)));
    assert_eq!(Vec::from_iter(actual), Vec::from_iter(expected), "consumer {id}");
}

fn compare_producer(replica: &Replica, draw: &Draw<'_>) {
    let Some((id, producer)) = draw.producer() else { return };
    let view = replica.state.producer(id).expect("the producer is open");
    assert_eq!((view.registration, view.last, view.confirmed), (producer.sender, producer.last, producer.confirmed));
    let sequence = Sequence(draw.dice.near(producer.last.0));
    assert_eq!(replica.state.outcome(id, sequence), producer.sends.get(&sequence).map(|send| send.ack));
}
