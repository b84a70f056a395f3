//! Retained topics and their cursors.

use restante_proto::messaging::retention::{Bookmark, Retention, Start};
use restante_proto::request::query::{CursorInfo, Stats};
use restante_proto::{Id, Offset};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use super::PartSchema;
use super::{Message, SendRequest, within};
use crate::v1::problem::Problem;
use crate::v1::query::{INTEGER_MAX, Query, parse_pair};

/// Validates the limits of a retention.
pub fn check_retention(retention: Retention) -> Result<Retention, Problem> {
    within("max_age_ms", retention.max_age_ms, 1..=INTEGER_MAX)?;
    within("max_messages", retention.max_messages, 1..=INTEGER_MAX)?;
    within("max_bytes", retention.max_bytes, 1..=INTEGER_MAX)?;
    Ok(retention)
}

/// Writes a bookmark as `LOG:OFFSET`.
pub(in crate::v1) fn bookmark_text(bookmark: Bookmark) -> String {
    format!("{}:{}", bookmark.log, bookmark.after)
}

/// Parses the bookmark in the field, parameter or header `field`.
pub(in crate::v1) fn parse_bookmark(field: &str, text: &str) -> Result<Bookmark, Problem> {
    let bookmark = parse_pair(text).map(|(log, after)| Bookmark { log: Id(log), after: Offset(after) });
    bookmark.ok_or_else(|| Problem::invalid_field(field, "must be the bookmark of an earlier response"))
}

/// One end of a retained topic.
#[derive(Debug, Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TopicEnd {
    /// The oldest retained message.
    Earliest,
    /// The next message that is published.
    Latest,
}

/// A place in a retained topic. Give at most one field; the default is the oldest retained message.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"start": "earliest"}))))]
#[serde(deny_unknown_fields)]
pub struct StartRequest {
    /// One end of the topic.
    pub start: Option<TopicEnd>,
    /// This offset, which may be at most one past the last.
    pub offset: Option<u64>,
    /// The first message that was published at or after this instant, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub time: Option<String>,
    /// Where an earlier read ended.
    #[cfg_attr(test, schema(pattern = "^[0-9]{1,19}:[0-9]{1,19}$"))]
    pub bookmark: Option<String>,
}

impl StartRequest {
    /// Reads the query parameters of the same names.
    pub(in crate::v1) fn from_query(query: &Query) -> Result<Self, Problem> {
        let end = |word| if word == "latest" { TopicEnd::Latest } else { TopicEnd::Earliest };
        Ok(Self {
            start: query.choice("start", &["earliest", "latest"])?.map(end),
            offset: query.integer("offset")?,
            time: query.text("time")?.map(str::to_owned),
            bookmark: query.text("bookmark")?.map(str::to_owned),
        })
    }

    /// Validates the place.
    pub fn start(&self) -> Result<Start, Problem> {
        match (self.start, self.offset, &self.time, &self.bookmark) {
            (None | Some(TopicEnd::Earliest), None, None, None) => Ok(Start::Earliest),
            (Some(TopicEnd::Latest), None, None, None) => Ok(Start::Latest),
            (None, Some(offset), None, None) => Ok(Start::Offset(Offset(offset))),
            (None, None, Some(time), None) => {
                time.parse().map(Start::Time).map_err(|error| Problem::invalid(format!("`time`: {error}")).at("time"))
            }
            (None, None, None, Some(bookmark)) => parse_bookmark("bookmark", bookmark).map(Start::Bookmark),
            _ => {
                Err(Problem::invalid("`start`, `offset`, `time` and `bookmark` exclude each other; use one")
                    .at("start"))
            }
        }
    }
}

/// A page of a retained topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TopicMessages {
    /// The messages, in offset order. Empty only at the end of the topic.
    pub messages: Vec<Message>,
    /// Pass this as `bookmark` to read the next page.
    pub bookmark: String,
    /// The last offset that this page covers. Commit it to move a cursor past the page.
    pub up_to: u64,
    /// Number of offsets before these messages that retention or a purge removed before they were read.
    pub missed: u64,
    /// The topic's last offset.
    pub end: u64,
}

/// A named cursor of a retained topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Cursor {
    /// The cursor's name.
    pub name: String,
    /// Its consumers have processed the offsets up to and including this one.
    pub committed: u64,
    /// The same place as a bookmark.
    pub bookmark: String,
    /// Number of retained messages after it, or an upper bound if some were replaced or have expired.
    pub lag: u64,
    /// Number of offsets after it that retention has already removed.
    pub missed: u64,
    /// Milliseconds since it was last opened, moved or committed.
    pub idle_ms: u64,
    /// The messages after it. `acked` counts the messages that commits have passed.
    pub stats: Stats,
}

impl From<CursorInfo> for Cursor {
    fn from(info: CursorInfo) -> Self {
        Self {
            name: info.name.to_string(),
            committed: info.bookmark.after.0,
            bookmark: bookmark_text(info.bookmark),
            lag: info.stats.ready,
            missed: info.missed,
            idle_ms: info.idle_ms,
            stats: info.stats,
        }
    }
}

/// A page of cursors.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Cursors {
    /// The cursors, in name order.
    pub cursors: Vec<Cursor>,
    /// Whether another page follows.
    pub more: bool,
}

/// A cursor that the caller has opened.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct OpenedCursor {
    /// The epoch to pass when reading and committing.
    pub epoch: u64,
    /// Its consumers have processed the offsets up to and including this one.
    pub committed: u64,
    /// The same place as a bookmark.
    pub bookmark: String,
}

/// A request to advance a cursor.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"epoch": 196608, "up_to": 1}))))]
#[serde(deny_unknown_fields)]
pub struct CommitRequest {
    /// The epoch under which the cursor was opened.
    pub epoch: u64,
    /// The consumer has processed all offsets up to and including this one.
    pub up_to: u64,
    /// Whether the consumer is done, so that the cursor no longer reports one.
    #[serde(default)]
    pub close: bool,
    /// The sender of the results: a registered client. Defaults to `anonymous`.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub from: Option<String>,
    /// Messages to send atomically with the commit. Together they may be as large as one message.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<PartSchema>, max_items = 32))]
    pub(crate) send: Vec<SendRequest>,
}
