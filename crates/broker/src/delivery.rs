//! Deliveries: from the applied state of this server's own post office to the readers attached here.
//!
//! A reader has at most its window of unacknowledged messages out, counting acknowledgements as they are applied, so
//! that a later reader's redelivery marks can tell what an earlier one may have seen. Contents that have left memory
//! are read from the checkpoint beside the traffic. A message that is larger than a frame waits until there is room for
//! it beside the others that wait for sockets.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;

use super::follow;
use super::hub::{Books, SessionId};
use super::node::Node;
use super::peek::{self, Room};
use restante_proto::client::Reply;
use restante_proto::{Epoch, Position, RegistrationId};
use restante_runtime as runtime;
use restante_state::{Content, PostOffice, Waiting};

/// When what could not be read from disk is tried again.
const AGAIN: Duration = Duration::from_millis(100);
/// Readers for which contents are read at the same time.
const FETCHES: usize = 8;

/// What is to be got before a reader has more.
pub(super) struct Fetch {
    registration: RegistrationId,
    session: SessionId,
    epoch: Epoch,
    wanted: Wanted,
}

enum Wanted {
    /// Contents from disk. A large one has its room already.
    Contents(Vec<Waiting>, Room),
    /// Room for a message of so many bytes.
    Room(u32),
}

/// Puts what the readers in `ready` may have into their sessions' outboxes. What has to be got first is returned.
pub(super) fn deliver(office: &PostOffice, books: &mut Books) -> Vec<Fetch> {
    let mut fetches = Vec::new();
    let mut ready = std::mem::take(&mut books.ready);
    ready.sort_unstable();
    ready.dedup();
    for registration in ready.drain(..) {
        while let Some(fetch) = deliver_frame(office, books, registration, None) {
            if let Some(fetch) = fetch {
                fetches.push(fetch);
                break;
            }
        }
    }
    // Nothing that happened above makes a reader ready; the allocation is kept.
    if books.ready.is_empty() {
        books.ready = ready;
    }
    fetches
}

/// One frame for one reader; `None` when there is nothing more for it now. `found`: the room that it has waited for.
fn deliver_frame(
    office: &PostOffice,
    books: &mut Books,
    registration: RegistrationId,
    found: Room,
) -> Option<Option<Fetch>> {
    let reader = books.readers.get(&registration)?;
    let (id, epoch, next) = (reader.session, reader.epoch, reader.next);
    if reader.fetching {
        return None;
    }
    let state = office.reader(registration).filter(|state| state.epoch == epoch)?;
    let next = next.max(Position(state.acknowledged.0 + 1));
    let out = office.unacknowledged(registration, Position(1), Position(next.0 - 1));
    let room = u64::from(state.window).saturating_sub(out) as usize;
    if let Some(reader) = books.readers.get_mut(&registration) {
        reader.full = room == 0;
    }
    let portions = books.shares();
    let session = books.session(id)?;
    if room == 0 || session.ending {
        return None;
    }
    // Whoever has waited for room would have to begin again, and others of its session may fill this each time.
    if found.is_none() && session.out.len() > portions.outbox_bytes {
        session.starve(registration);
        books.handed.starve();
        return None;
    }
    let mut waiting = office.waiting(registration, next, room.min(portions.frame_messages), portions.frame_bytes);
    let last = waiting.last()?.delivery.position;
    // Only a message that travels alone may be larger than a frame.
    let bytes = waiting.first()?.delivery.content_bytes;
    let mut held = None;
    if bytes as usize > portions.frame_bytes {
        held = found.or_else(|| books.outboxes.clone().try_acquire_many_owned(bytes).ok());
        if held.is_none() {
            books.readers.get_mut(&registration)?.fetching = true;
            books.handed.starve();
            return Some(Some(Fetch { registration, session: id, epoch, wanted: Wanted::Room(bytes) }));
        }
    }
    if let Some(reader) = books.readers.get_mut(&registration) {
        reader.next = Position(last.0 + 1);
        waiting.iter().filter(|w| w.asked).for_each(|w| reader.ask(w.delivery.position));
        if waiting.iter().any(|w| matches!(w.content, Content::Stored(_))) {
            reader.fetching = true;
            return Some(Some(Fetch { registration, session: id, epoch, wanted: Wanted::Contents(waiting, held) }));
        }
    }
    let contents = waiting.iter_mut().filter_map(|w| match &mut w.content {
        Content::Memory(bytes) => Some(std::mem::take(bytes)),
        Content::Stored(_) => None,
    });
    let contents: Vec<Bytes> = contents.collect();
    put(books, registration, epoch, waiting, &contents, held);
    Some(None)
}

fn put(
    books: &mut Books,
    registration: RegistrationId,
    epoch: Epoch,
    waiting: Vec<Waiting>,
    contents: &[Bytes],
    held: Room,
) {
    let Some(id) = books.readers.get(&registration).map(|r| r.session) else { return };
    books.handed.note(waiting.len(), waiting.last().map(|w| w.since));
    follow::handed(registration, &waiting);
    let deliveries = waiting.into_iter().map(|w| w.delivery).collect();
    if let Some(session) = books.session(id) {
        session.put_contents(&Reply::Deliver { registration, epoch, deliveries }, contents);
        session.room.extend(held);
    }
    books.touch(id);
}

/// Gets what readers need: contents from the checkpoint, or room. After a start everybody needs contents, and a disk
/// that has to look for each of them answers several questions in the time of one.
pub(super) async fn fetch_all(node: Arc<Node>, fetches: Option<UnboundedReceiver<Fetch>>) {
    let Some(mut fetches) = fetches else { return };
    let fetches = futures::stream::poll_fn(move |context| fetches.poll_recv(context));
    let turns = Arc::new(Semaphore::new(FETCHES));
    // Whoever waits for room keeps nobody from reading.
    fetches.for_each_concurrent(None::<usize>, |wanted| fetch(node.clone(), wanted, turns.clone())).await;
}

/// Reads contents from the checkpoint, or finds room, and delivers.
async fn fetch(node: Arc<Node>, fetch: Fetch, turns: Arc<Semaphore>) {
    let Fetch { registration, session, epoch, wanted } = fetch;
    let (waiting, held) = match wanted {
        Wanted::Contents(waiting, held) => (waiting, held),
        Wanted::Room(bytes) => {
            let outboxes = node.hub.lock().outboxes.clone();
            let found = outboxes.acquire_many_owned(bytes).await.ok();
            return resume(&node, registration, session, epoch, found);
        }
    };
    let _turn = turns.acquire().await;
    let first = waiting.first().map_or(Position(1), |first| first.delivery.position);
    let checkpoint = node.office.checkpoint.clone();
    let read = runtime::blocking(move || {
        // `None` if one of them is gone since, and a checkpoint was written without it.
        let contents: Option<Vec<Bytes>> = peek::read_back(&checkpoint, &waiting)?.into_iter().collect();
        io::Result::Ok(contents.map(|contents| (waiting, contents)))
    })
    .await;
    if let Err(error) = &read {
        tracing::error!(%error, "waiting messages cannot be read back");
        node.office.trouble.meet(error);
        runtime::sleep(AGAIN).await;
    }
    let office = node.office.post_office.lock();
    let mut books = node.hub.lock();
    let Some(reader) = books.reader_on(registration, session, epoch) else { return };
    reader.fetching = false;
    runtime::probe("bodies read back from the checkpoint");
    match read {
        // What has expired since, or made room, must not come after the word that it was withdrawn.
        Ok(Some((waiting, contents))) if waiting.iter().all(|w| office.waits(registration, w.delivery.position)) => {
            put(&mut books, registration, epoch, waiting, &contents, held);
        }
        Ok(_) => {
            runtime::probe("what was read back waited no more");
            // Look again: what is gone is not in the inbox any more.
            reader.next = first;
        }
        // Nothing will be read here any more: whoever reads is about to be sent elsewhere.
        Err(_) if node.office.damage().is_some() => {
            reader.fetching = true;
            return;
        }
        // The file may have been opened again meanwhile, as it is when a flush has found no room.
        Err(_) => reader.next = first,
    }
    books.ready.push(registration);
    let fetches = deliver(&office, &mut books);
    node.note_handed(&mut books);
    books.wake();
    drop(books);
    drop(office);
    node.fetch(fetches);
}

/// Delivers to a reader that has waited for room.
fn resume(node: &Node, registration: RegistrationId, session: SessionId, epoch: Epoch, found: Room) {
    let office = node.office.post_office.lock();
    let mut books = node.hub.lock();
    let Some(reader) = books.reader_on(registration, session, epoch) else { return };
    reader.fetching = false;
    let wanted = deliver_frame(&office, &mut books, registration, found).flatten();
    books.ready.push(registration);
    let mut fetches = deliver(&office, &mut books);
    fetches.extend(wanted);
    node.note_handed(&mut books);
    books.wake();
    drop(books);
    drop(office);
    node.fetch(fetches);
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::Portions;
    use crate::hub::Hub;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::Command;
    use restante_proto::limits;
    use restante_proto::{ClusterId, Id, Name, Number, Origin, Time};

    #[test]
    fn a_message_larger_than_a_frame_waits_for_room_and_has_it_until_it_is_sent() {
        let origin = Origin { incarnation: 1, boot: 1 };
        let portions = Portions { frame_bytes: 100, ..Portions::default() };
        let hub = Hub::new(origin, Name::new("a").unwrap(), 1 << 20, usize::MAX, portions);
        let (session, _) = hub.open_session(ClusterId(1)).unwrap();
        hub.lock().route_nonce(3, session);
        let (inbox, stream) = (Id::at(1, 0), Id::at(1, 1));
        let mut frames = BytesMut::new();
        Command::Register { nonce: 1, name: "bob", home: "a" }.put(&mut frames, b"");
        Command::OpenStream { nonce: 2, name: "bob" }.put(&mut frames, b"");
        let (expected, resumes) = (Epoch(0), None);
        Command::Attach { nonce: 3, name: "bob", home: "a", expected, resumes, window: 8 }.put(&mut frames, b"");
        Command::Send { stream, number: Number(1), confirmed: Number(0), to: "bob" }.put(&mut frames, &[0; 101]);
        let header = BatchHeader { origin, sequence: 1, bytes: frames.len() as u32, commands: 4 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let mut office = PostOffice::new();
        office.apply_entry(1, &entry, &mut |effect| hub.effect(&effect)).unwrap();

        let outboxes = hub.lock().outboxes.clone();
        let all = outboxes.clone().try_acquire_many_owned(limits::OUTBOXES_BYTES_MAX as u32).unwrap();
        assert!(matches!(deliver(&office, &mut hub.lock())[..], [Fetch { wanted: Wanted::Room(101), .. }]));
        hub.lock().readers.get_mut(&inbox).unwrap().fetching = false;
        assert!(matches!(deliver_frame(&office, &mut hub.lock(), inbox, Some(all)), Some(None)));
        let sent = hub.outgoing(session, BytesMut::new());
        assert!(sent.bytes.len() > 101);
        assert_eq!(outboxes.available_permits(), 0);
        drop(sent);
        assert_eq!(outboxes.available_permits(), limits::OUTBOXES_BYTES_MAX);
    }
}
