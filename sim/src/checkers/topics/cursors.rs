//! Checks the named cursors of a retained topic.
//!
//! * Durable: a cursor resumes exactly after its last commit or move. `retention` checks the messages from there on.
//! * Exclusive: a reader cannot commit once its cursor was opened again or moved.

use std::collections::BTreeMap;

use super::{Found, Guarantee, Request, Topic};
use crate::checkers::calls::{Call, Register};
use crate::history::TopicRequest;

struct Cursor {
    position: Register<u64>,
    /// The calls that opened or moved it.
    fences: Vec<Call>,
}

pub(super) fn check(topic: &Topic, found: &mut Found) {
    let mut cursors = BTreeMap::new();
    for Request { kind, call, .. } in topic.requests.values() {
        let Some(number) = cursor_of(topic, *kind) else { continue };
        let cursor = cursors.entry(number).or_insert_with(|| Cursor { position: Register::new(0), fences: Vec::new() });
        match *kind {
            // A later commit of the same reader includes this one, and anything else fences it.
            TopicRequest::Commit { up_to, .. } => cursor.position.write_fenced(*call, up_to),
            TopicRequest::MoveCursor { after, .. } => {
                cursor.position.write(*call, after);
                cursor.fences.push(*call);
            }
            _ => cursor.fences.push(*call),
        }
    }
    for (id, Request { kind, call, value, .. }) in topic.requests.iter().filter(|(_, it)| it.call.is_done()) {
        let Some((number, cursor)) = cursor_of(topic, *kind).and_then(|number| cursors.get_key_value(&number)) else {
            continue;
        };
        match (*kind, *value) {
            (TopicRequest::OpenCursor(_), Some(after)) => {
                let possible: Vec<u64> = cursor.position.possible(call.invoked, call.confirmed).collect();
                if !possible.contains(&after) {
                    let text =
                        format!("reader {id} resumes cursor {number} after {after}, but it is at one of {possible:?}");
                    found.push((Guarantee::Durable, text));
                }
            }
            (TopicRequest::Commit { reader, up_to }, _) => {
                let opened = topic.requests[&reader].call.confirmed;
                if let Some(fence) = cursor.fences.iter().find(|it| opened < it.invoked && it.confirmed < call.invoked)
                {
                    let (fenced, at) = (fence.confirmed, call.invoked);
                    let text = format!(
                        "reader {reader} committed cursor {number} up to {up_to} at {at}, but was fenced at {fenced}"
                    );
                    found.push((Guarantee::Exclusive, text));
                }
            }
            _ => {}
        }
    }
}

/// The number of the cursor that a call concerns.
fn cursor_of(topic: &Topic, request: TopicRequest) -> Option<u8> {
    match request {
        TopicRequest::OpenCursor(cursor) | TopicRequest::MoveCursor { cursor, .. } => Some(cursor),
        TopicRequest::Commit { reader, .. } => cursor_of(topic, topic.requests.get(&reader)?.kind),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::TopicEvent;

    const OPEN: TopicRequest = TopicRequest::OpenCursor(0);
    const MOVE: TopicRequest = TopicRequest::MoveCursor { cursor: 0, after: 1 };

    #[test]
    fn cursor_resumes_after_its_last_commit_or_move() {
        for (is_moved, after, is_correct) in [
            (false, 5, true),
            (false, 7, true),
            (false, 0, false),
            (false, 6, false),
            (true, 1, true),
            (true, 7, false),
        ] {
            let mut script = Script::new(check);
            let reader = script.call(OPEN, Some(0));
            script.call(TopicRequest::Commit { reader, up_to: 5 }, None);
            script.write(TopicEvent::Calling { call: 100, request: TopicRequest::Commit { reader, up_to: 7 } });
            if is_moved {
                script.call(MOVE, None);
            }
            script.call(OPEN, Some(after));
            script.expect((!is_correct).then_some("resumes"));
        }
    }

    #[test]
    fn fenced_reader_cannot_commit() {
        for (other, is_fenced) in [(OPEN, true), (MOVE, true), (TopicRequest::OpenCursor(1), false)] {
            let mut script = Script::new(check);
            let reader = script.call(OPEN, Some(0));
            script.call(other, Some(0));
            script.call(TopicRequest::Commit { reader, up_to: 5 }, None);
            script.expect(is_fenced.then_some("was fenced"));
        }
    }
}
