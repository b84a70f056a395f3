//! Typed query parameters.

use std::time::Duration;

use axum::http::Uri;
use percent_encoding::percent_decode_str;
use restante_proto::limits;
use restante_proto::messaging::sharing::{Address, WhenFull};
use restante_proto::{BadName, Epoch, Id, Name, NameKind, Offset, RegistrationId};

/// The largest integer accepted. Many languages have no unsigned 64-bit type.
pub(super) const INTEGER_MAX: u64 = i64::MAX as u64;
const INTEGER_DIGITS_MAX: usize = INTEGER_MAX.ilog10() as usize + 1;

/// The default for `limit`.
const PAGE_SIZE_DEFAULT: usize = 100;

/// The parameters that hold the sender and the options of a raw payload.
const RAW_PARAMETERS: [&str; 13] = [
    "from",
    "key",
    "group",
    "priority",
    "mandatory",
    "ttl_ms",
    "delay_ms",
    "deliver_at",
    "keep_headers",
    "unique",
    "unique_until",
    "debounce",
    "max_wait_ms",
];

/// An invalid query string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum QueryError {
    #[error("query parameter `{0}` is required")]
    Missing(&'static str),
    #[error(
        "query parameter `{0}` requires `registration`: an offset names a different message after a restore or a new \
         registration. Pass the `registration` of the response that the offset came from"
    )]
    OffsetWithoutRegistration(&'static str),
    #[error("name one destination, with one of the query parameters `to`, `queue`, `topic` and `all`")]
    Destination,
    #[error("query parameter `{0}` appears more than once")]
    Duplicate(&'static str),
    #[error("query parameter `{name}` must be {what}")]
    Value { name: &'static str, what: &'static str },
    #[error("query parameter `{name}`: {why}")]
    Name { name: &'static str, why: BadName },
    #[error("unknown query parameter `{name}`: this route accepts {accepted}. /v1/docs lists the fields of its body")]
    Unknown { name: String, accepted: String },
    #[error(
        "query parameter `{0}` applies only if the URL names the destination too, which makes the body the payload; \
         with a JSON message, set it in the body"
    )]
    RawOnly(&'static str),
    #[error("query parameter `{name}` must be between 1 and {max}")]
    Count { name: &'static str, max: usize },
    #[error("query parameter `{name}` must be `{}`", words.join("` or `"))]
    Choice { name: &'static str, words: Vec<&'static str> },
}

impl QueryError {
    /// The parameter to add or change.
    pub fn parameter(&self) -> &str {
        match self {
            Self::Missing(name) | Self::Duplicate(name) | Self::RawOnly(name) => name,
            Self::Value { name, .. } | Self::Name { name, .. } => name,
            Self::Count { name, .. } | Self::Choice { name, .. } => name,
            Self::Unknown { name, .. } => name,
            Self::OffsetWithoutRegistration(_) => "registration",
            Self::Destination => "to",
        }
    }
}

/// The decoded parameters of a query string.
#[derive(Debug, Clone, Default)]
pub(super) struct Query {
    pairs: Vec<(String, String)>,
    /// Whether invalid UTF-8 was replaced while decoding.
    is_lossy: bool,
}

impl Query {
    pub fn from_uri(uri: &Uri) -> Self {
        // Decoding into pairs of strings cannot fail: invalid escapes are kept, and invalid UTF-8 is replaced.
        let pairs = axum::extract::Query::try_from_uri(uri).map(|pairs| pairs.0).unwrap_or_default();
        Self { pairs, is_lossy: percent_decode_str(uri.query().unwrap_or_default()).decode_utf8().is_err() }
    }

    /// Rejects the first parameter that is not in `accepted`.
    pub fn accept_only(&self, accepted: &[String]) -> Result<(), QueryError> {
        let Some((name, _)) = self.pairs.iter().find(|(name, _)| !accepted.contains(name)) else { return Ok(()) };
        let accepted = if accepted.is_empty() { "none".to_owned() } else { format!("`{}`", accepted.join("`, `")) };
        Err(QueryError::Unknown { name: name.clone(), accepted })
    }

    /// Rejects the parameters that describe a raw payload, because a JSON message has them in its body.
    pub fn without_raw_parameters(&self) -> Result<(), QueryError> {
        let given = RAW_PARAMETERS.into_iter().find(|raw| self.pairs.iter().any(|(name, _)| name == raw));
        given.map_or(Ok(()), |name| Err(QueryError::RawOnly(name)))
    }

    pub fn text(&self, name: &'static str) -> Result<Option<&str>, QueryError> {
        let mut values = self.pairs.iter().filter(|(known, _)| known == name).map(|(_, value)| value.as_str());
        let first = values.next();
        if values.next().is_some() { Err(QueryError::Duplicate(name)) } else { Ok(first) }
    }

    /// Like [`Self::text`], but rejects invalid UTF-8. Replacing it would make different names or keys equal.
    pub fn exact_text(&self, name: &'static str) -> Result<Option<&str>, QueryError> {
        match self.text(name)? {
            Some(text) if self.is_lossy && text.contains(char::REPLACEMENT_CHARACTER) => {
                Err(QueryError::Value { name, what: "percent-encoded UTF-8" })
            }
            text => Ok(text),
        }
    }

    pub fn name(&self, name: &'static str) -> Result<Option<Name>, QueryError> {
        self.name_of(NameKind::Client, name)
    }

    pub fn name_of(&self, kind: NameKind, name: &'static str) -> Result<Option<Name>, QueryError> {
        self.exact_text(name)?.map(|text| kind.parse(text).map_err(|why| QueryError::Name { name, why })).transpose()
    }

    /// Returns the destination in `to`, `queue`, `topic` or `all`, if there is one.
    pub fn destination(&self) -> Result<Option<Address>, QueryError> {
        let destinations = [
            self.name("to")?.map(Address::Inbox),
            self.name("queue")?.map(Address::Queue),
            self.name_of(NameKind::Topic, "topic")?.map(Address::Topic),
            self.choice("all", &["clients"])?.map(|_| Address::Broadcast),
        ];
        let mut destinations = destinations.into_iter().flatten();
        let first = destinations.next();
        if destinations.next().is_some() { Err(QueryError::Destination) } else { Ok(first) }
    }

    pub fn integer(&self, name: &'static str) -> Result<Option<u64>, QueryError> {
        let read = |text: &str| {
            // `parse` alone would accept `+5`.
            let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let number = text.parse().ok().filter(|number| digits && *number <= INTEGER_MAX);
            number.ok_or(QueryError::Value { name, what: "a non-negative integer" })
        };
        self.text(name)?.map(read).transpose()
    }

    /// Returns an integer between 1 and `max`.
    pub fn count(&self, name: &'static str, max: usize) -> Result<Option<usize>, QueryError> {
        match self.integer(name)?.map(usize::try_from) {
            None => Ok(None),
            Some(Ok(count)) if (1..=max).contains(&count) => Ok(Some(count)),
            Some(_) => Err(QueryError::Count { name, max }),
        }
    }

    /// Returns the page size.
    pub fn limit(&self) -> Result<usize, QueryError> {
        Ok(self.count("limit", limits::HTTP_INBOX_MESSAGES_MAX)?.unwrap_or(PAGE_SIZE_DEFAULT))
    }

    /// Returns the page size of a listing that a [`restante_proto::request::query::Query`] answers.
    pub fn listing_limit(&self) -> Result<u32, QueryError> {
        Ok(self.count("limit", limits::QUERY_RESULTS_MAX)?.unwrap_or(PAGE_SIZE_DEFAULT) as u32)
    }

    /// Returns the policy for a full subscriber, if the request states one.
    pub fn when_full(&self) -> Result<Option<WhenFull>, QueryError> {
        let stated = self.choice("when_full", &["skip", "reject"])?;
        Ok(stated.map(|policy| if policy == "reject" { WhenFull::Reject } else { WhenFull::Skip }))
    }

    pub fn flag(&self, name: &'static str) -> Result<bool, QueryError> {
        match self.text(name)? {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(QueryError::Value { name, what: "`true` or `false`" }),
        }
    }

    /// Returns a parameter that must be one of `words`.
    pub fn choice(&self, name: &'static str, words: &[&'static str]) -> Result<Option<&'static str>, QueryError> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let known = words.iter().copied().find(|word| *word == text);
        known.map(Some).ok_or_else(|| QueryError::Choice { name, words: words.to_vec() })
    }

    /// Returns `wait`, which is given in seconds.
    pub fn wait(&self) -> Result<Duration, QueryError> {
        let max = limits::HTTP_WAIT_MAX.as_secs_f64();
        let invalid = QueryError::Value { name: "wait", what: "a number of seconds between 0 and 60" };
        let Some(text) = self.text("wait")? else { return Ok(Duration::ZERO) };
        let seconds = text.parse::<f64>().ok().filter(|seconds| (0.0..=max).contains(seconds)).ok_or(invalid)?;
        Ok(Duration::from_secs_f64(seconds))
    }

    /// Returns `after`, which needs `registration` unless it is 0.
    pub fn after(&self) -> Result<Offset, QueryError> {
        self.offset("after", Offset(0))
    }

    /// Returns `after` on a route that also takes `consumer`, which includes the registration.
    pub fn after_for_consumer(&self) -> Result<Offset, QueryError> {
        match self.consumer()? {
            Some(_) => Ok(Offset(self.integer("after")?.unwrap_or(0))),
            None => self.after(),
        }
    }

    /// Returns an offset that defaults to `start`. A later one needs `registration`, because it may skip messages.
    pub fn offset(&self, name: &'static str, start: Offset) -> Result<Offset, QueryError> {
        let offset = self.integer(name)?.map_or(start, Offset);
        if offset > start && self.registration()?.is_none() {
            return Err(QueryError::OffsetWithoutRegistration(name));
        }
        Ok(offset)
    }

    pub fn registration(&self) -> Result<Option<RegistrationId>, QueryError> {
        Ok(self.integer("registration")?.map(Id))
    }

    /// Returns `consumer`, which is given as `REGISTRATION:EPOCH`.
    pub fn consumer(&self) -> Result<Option<(RegistrationId, Epoch)>, QueryError> {
        let invalid = QueryError::Value { name: "consumer", what: "`REGISTRATION:EPOCH`, such as `65536:1`" };
        let Some(text) = self.text("consumer")? else { return Ok(None) };
        let (registration, epoch) = parse_pair(text).ok_or(invalid)?;
        Ok(Some((Id(registration), Epoch(epoch))))
    }
}

/// Parses 1 to 19 digits.
pub(super) fn parse_digits(text: &str) -> Option<u64> {
    let is_digits = text.len() <= INTEGER_DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_digits)
}

/// Parses two integers that are separated by a colon.
pub(super) fn parse_pair(text: &str) -> Option<(u64, u64)> {
    let (first, second) = text.split_once(':')?;
    parse_digits(first).zip(parse_digits(second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_have_types_and_bounds() {
        let query = |text: &str| Query::from_uri(&format!("/?{text}").parse().unwrap());
        assert_eq!(query("from=a%2Eb&x=1").name("from").unwrap().unwrap().as_str(), "a.b");
        assert_eq!(query("all=clients").destination(), Ok(Some(Address::Broadcast)));
        assert_eq!(query("to=a&queue=a").destination(), Err(QueryError::Destination));
        assert!(matches!(query("from=a%0Ab").name("from"), Err(QueryError::Name { .. })));
        assert_eq!(query("from=a+%2B%C3%A9").name("from").unwrap().unwrap().as_str(), "a +é");
        assert!(query("from=%FF").name("from").is_err() && query("from=%EF%BF%BD").name("from").is_ok());
        assert_eq!(query("after=1&after=2").after(), Err(QueryError::Duplicate("after")));
        assert_eq!(query("after=1").after(), Err(QueryError::OffsetWithoutRegistration("after")));
        assert_eq!(query("after=1&registration=7").after(), Ok(Offset(1)));
        assert_eq!(query("after=1&consumer=7:1").after_for_consumer(), Ok(Offset(1)));
        for invalid in ["limit=0", "limit=1001", "limit=", "limit=-1", "limit=%2B1", "limit=1.0"] {
            assert!(query(invalid).count("limit", 1000).is_err(), "{invalid}");
        }
        assert_eq!(query("limit=1000").count("limit", 1000), Ok(Some(1000)));
        for invalid in ["wait=-1", "wait=61", "wait=NaN", "wait="] {
            assert!(query(invalid).wait().is_err(), "{invalid}");
        }
        assert_eq!(query("wait=0.5").wait(), Ok(Duration::from_millis(500)));
        for invalid in
            ["consumer=2", "consumer=2:", "consumer=a:1", "consumer=%2B2:1", "consumer=2:00000000000000000001"]
        {
            assert!(query(invalid).consumer().is_err(), "{invalid}");
        }
        assert_eq!(query("consumer=2:1").consumer(), Ok(Some((Id(2), Epoch(1)))));
        assert_eq!((query("local=true").flag("local"), query("").flag("local")), (Ok(true), Ok(false)));
        assert!(query("local=yes").flag("local").is_err());
    }
}
