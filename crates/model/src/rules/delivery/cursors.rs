//! Positions in retained topics. Opening or moving a cursor fences its consumer, and a commit only moves it forward.

use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::request::operation::Outcome;
use restante_proto::{Epoch, ErrorCode, Id, Name, Offset, Timestamp, limits};

use crate::state::ensure;
use crate::{Applied, Attachment, Cursor, Destination, Event, Model, Owner, Stored};

impl Destination {
    /// The offset after which a read from `start` begins.
    ///
    /// # Errors
    /// `start` is beyond the end, or belongs to another log.
    pub fn position(&self, start: Start) -> Result<Offset, ErrorCode> {
        let after = match start {
            Start::Earliest => self.floor(),
            Start::Latest => self.end,
            Start::Offset(offset) => Offset(offset.0.saturating_sub(1)),
            Start::Time(instant) => self.last_before(instant),
            Start::Bookmark(bookmark) => {
                ensure(bookmark.log == self.id, ErrorCode::LogReplaced).map(|()| bookmark.after)?
            }
        };
        ensure(after <= self.end, ErrorCode::OffsetOutOfRange { end: self.end }).map(|()| after)
    }

    /// The last message that was due before `instant`. If UTC was stepped back, there are several places at which the
    /// timestamps reach `instant`. Bisecting by whole runs decides among them.
    fn last_before(&self, instant: Timestamp) -> Offset {
        let mut low = self.floor();
        let mut high = self.end;
        while low < high {
            let middle = Offset(low.0.midpoint(high.0));
            let mut upper = self.messages.range(Offset(middle.0 + 1)..=high);
            match upper.next() {
                Some((first, Stored { message, .. })) if message.due < instant => {
                    low = *first;
                    while upper.next().is_some_and(|(next, it)| next.0 == low.0 + 1 && it.message.run == message.run) {
                        low.0 += 1;
                    }
                }
                _ => high = middle,
            }
        }
        low
    }
}

impl Model {
    /// `start` applies only to a new cursor. The request is remembered even if it is rejected.
    pub(super) fn attach_cursor(
        &mut self,
        call: &Applied,
        attach: &Attach<'_>,
        new: Attachment,
        name: &Name,
        start: Start,
    ) -> Result<Attached, ErrorCode> {
        // A deleted cursor is back at epoch 0, so only the request table keeps a late copy from creating it again.
        let request = new.request.clone().filter(|_| attach.expected == Epoch(0));
        let is_copy = request.as_ref().is_some_and(|request| self.requests.contains_key(request));
        if let Some(request) = request.filter(|_| !is_copy) {
            self.requests.put(request, (self.now.elapsed, Ok(Outcome::Done)));
        }
        let log = self.topic_log(call.namespace(), attach.name)?;
        let id = log.id;
        let mut cursor = log.topic.cursors.get(name).cloned().unwrap_or_default();
        ensure(call.owner().may_use(&cursor.owner), ErrorCode::NotOwner)?;
        if !new.resumes(attach, cursor.epoch, cursor.consumer.as_ref())? {
            if !log.topic.cursors.contains_key(name) {
                ensure(!is_copy, ErrorCode::NoSuchCursor)?;
                cursor.position = log.position(start)?;
                cursor.account = self.check_storage(call, limits::OBJECT_COST_BYTES).map(|()| call.owner())?;
            }
            if cursor.owner.user.is_none() && call.actor.subject.is_some() {
                cursor.owner = call.owner();
                cursor.account = call.owner();
            }
            cursor.epoch = self.fence_cursor(call, id, name, Cursor { consumer: Some(new), ..cursor.clone() });
        }
        Ok(Attached::exclusive(id, cursor.epoch, 0, cursor.position))
    }

    pub(in crate::rules) fn move_cursor(
        &mut self,
        call: &Applied,
        topic: &Name,
        name: &Name,
        to: Start,
    ) -> Result<Outcome, ErrorCode> {
        let log = self.topic_log(call.namespace(), topic)?;
        let bookmark = Bookmark { log: log.id, after: log.position(to)? };
        let cursor = match log.topic.cursors.get(name) {
            Some(cursor) => cursor.clone(),
            None => self
                .check_storage(call, limits::OBJECT_COST_BYTES)
                .map(|()| Cursor { account: call.owner(), ..Cursor::default() })?,
        };
        let epoch =
            self.fence_cursor(call, log.id, name, Cursor { position: bookmark.after, consumer: None, ..cursor });
        Ok(Outcome::Cursor { epoch, bookmark })
    }

    fn fence_cursor(&mut self, call: &Applied, log: Id, name: &Name, cursor: Cursor) -> Epoch {
        let epoch = Epoch(self.new_id(call).0);
        self.store_cursor(log, name, Cursor { epoch, ..cursor });
        self.emit(Event::Woken { place: self.place(log) });
        epoch
    }

    fn store_cursor(&mut self, log: Id, name: &Name, mut cursor: Cursor) {
        cursor.last_seen = self.now.elapsed;
        self.destinations[&log].topic.cursors.put(name.clone(), cursor.clone());
        self.emit(Event::Cursor { place: self.place(log), name: name.clone(), cursor: Some(cursor) });
    }

    /// Looks up a cursor that `owner` has opened, with its topic.
    ///
    /// # Errors
    /// The cursor was deleted or fenced, or belongs to another user.
    pub fn open_cursor(&self, owner: &Owner, open: &OpenCursor) -> Result<(&Destination, &Cursor), ErrorCode> {
        let log = self.topic_log(owner.namespace, &open.topic)?;
        let cursor = log.topic.cursors.get(&open.name).ok_or(ErrorCode::NoSuchCursor)?;
        ensure(owner.may_use(&cursor.owner), ErrorCode::NotOwner)?;
        let fenced = if cursor.consumer.is_some() { ErrorCode::CursorTaken } else { ErrorCode::CursorMoved };
        ensure(cursor.epoch == open.epoch, fenced).map(|()| (log, cursor))
    }

    pub(in crate::rules) fn commit_cursor(
        &mut self,
        call: &Applied,
        open: &OpenCursor,
        up_to: Offset,
        close: bool,
    ) -> Result<(), ErrorCode> {
        let (log, cursor) = self.open_cursor(&call.owner(), open)?;
        ensure(up_to <= log.end, ErrorCode::OffsetOutOfRange { end: log.end })?;
        let position = cursor.position.max(up_to);
        let consumer = cursor.consumer.clone().filter(|_| !close);
        let acked = cursor.acked + log.count_after(cursor.position) - log.count_after(position);
        self.store_cursor(log.id, &open.name, Cursor { position, consumer, acked, ..cursor.clone() });
        Ok(())
    }

    pub(in crate::rules) fn delete_cursor(&mut self, log: Id, name: Name) -> Result<(), ErrorCode> {
        self.destinations[&log].topic.cursors.take(&name).ok_or(ErrorCode::NoSuchCursor)?;
        self.emit(Event::Cursor { place: self.place(log), name, cursor: None });
        self.emit(Event::Woken { place: self.place(log) });
        Ok(())
    }
}
