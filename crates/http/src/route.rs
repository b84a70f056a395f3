//! Parses the method, path and query of an unversioned route.

use std::time::Duration;

use restante_broker::PeekOptions;
use restante_proto::limits;
use restante_proto::{Epoch, Id, Name, Offset, ProducerId, Sequence};

/// An unversioned route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// `POST /register`
    Register,
    /// `POST /share`
    Share,
    /// `POST /check_and_move`
    CheckAndMove,
    /// `GET /inbox/NAME`
    Inbox { name: Name, look: PeekOptions },
    /// `POST /inbox/NAME/attach`
    Attach { name: Name },
    /// `POST /inbox/NAME/acknowledge`
    Ack { name: Name },
    /// `POST /inbox/NAME/detach`
    Detach { name: Name },
    /// `POST /streams`
    OpenProducer,
    /// `PUT /streams/STREAM/NUMBER`
    Send { producer: ProducerId, number: Sequence },
    /// `DELETE /streams/STREAM`
    CloseProducer { producer: ProducerId },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadRoute {
    #[error("no such path")]
    NoSuchPath,
    #[error("method not allowed; this path accepts {allow}")]
    Method { allow: &'static str },
    #[error("{0}")]
    Name(#[from] restante_proto::BadName),
    #[error("{text:?} in the path is no {what}")]
    Number { what: &'static str, text: String },
    #[error("query parameter `{name}` {why}")]
    Query { name: String, why: &'static str },
}

const GET: &str = "GET, HEAD";
const POST: &str = "POST";

impl Route {
    pub fn parse(method: &str, path: &str, query: Option<&str>) -> Result<Self, BadRoute> {
        let path = path.strip_prefix('/').ok_or(BadRoute::NoSuchPath)?;
        let parts: Vec<&str> = path.splitn(5, '/').collect();
        let is = |wanted: &str, allow: &'static str| match method == wanted || (method, wanted) == ("HEAD", "GET") {
            true => Ok(()),
            false => Err(BadRoute::Method { allow }),
        };
        let post = || is("POST", POST);
        match parts[..] {
            ["register"] => post().map(|()| Self::Register),
            ["share"] => post().map(|()| Self::Share),
            ["check_and_move"] => post().map(|()| Self::CheckAndMove),
            ["inbox", name] => {
                is("GET", GET)?;
                Ok(Self::Inbox { name: name_of(name)?, look: look(query.unwrap_or_default())? })
            }
            ["inbox", name, "attach"] => post().and_then(|()| Ok(Self::Attach { name: name_of(name)? })),
            ["inbox", name, "acknowledge"] => post().and_then(|()| Ok(Self::Ack { name: name_of(name)? })),
            ["inbox", name, "detach"] => post().and_then(|()| Ok(Self::Detach { name: name_of(name)? })),
            ["streams"] => post().map(|()| Self::OpenProducer),
            ["streams", producer] => {
                is("DELETE", "DELETE")?;
                Ok(Self::CloseProducer { producer: Id(number(producer, "stream")?) })
            }
            ["streams", producer, place] => {
                is("PUT", "PUT")?;
                let sequence_of_send = Sequence(number(place, "number of a send")?);
                if sequence_of_send == Sequence(0) {
                    return Err(BadRoute::Number { what: "number of a send: they count from 1", text: "0".to_owned() });
                }
                Ok(Self::Send { producer: Id(number(producer, "stream")?), number: sequence_of_send })
            }
            _ => Err(BadRoute::NoSuchPath),
        }
    }

    pub fn has_body(&self) -> bool {
        !matches!(self, Self::Inbox { .. } | Self::CloseProducer { .. })
    }
}

/// Parses the query of `GET /inbox/NAME`.
fn look(query: &str) -> Result<PeekOptions, BadRoute> {
    let mut look = PeekOptions::default();
    let (mut registration, mut epoch) = (None, None);
    for part in query.split('&').filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let error = |reason| BadRoute::Query { name: name.chars().take(80).collect(), why: reason };
        let whole = || value.parse::<u64>().map_err(|_| error("must be a non-negative integer"));
        match name {
            "after" => look.after = Offset(whole()?),
            "limit" => match usize::try_from(whole()?).unwrap_or(usize::MAX) {
                0 => return Err(error("must be at least 1")),
                limit => look.limit = limit,
            },
            "wait" => {
                let seconds = value.parse::<f64>().ok().filter(|s| s.is_finite() && *s >= 0.0);
                let seconds = seconds.ok_or_else(|| error("must be a number of seconds"))?;
                let max = limits::HTTP_WAIT_MAX;
                look.wait = Duration::from_secs_f64(seconds.min(max.as_secs_f64()));
            }
            "registration" => registration = Some(Id(whole()?)),
            "epoch" => epoch = Some(Epoch(whole()?)),
            // Ignore unknown parameters, such as cache busters.
            _ => {}
        }
    }
    look.consumer = match (registration, epoch) {
        (Some(registration), Some(epoch)) => Some((registration, epoch)),
        (None, None) => None,
        (None, Some(_)) => {
            return Err(BadRoute::Query { name: "epoch".to_owned(), why: "requires `registration`" });
        }
        (Some(_), None) => {
            return Err(BadRoute::Query { name: "registration".to_owned(), why: "requires `epoch`" });
        }
    };
    Ok(look)
}

fn name_of(part: &str) -> Result<Name, BadRoute> {
    Ok(Name::new(&percent_decoded(part))?)
}

/// Percent-decodes a path segment. Invalid escapes are kept, and later fail name validation.
pub(super) fn percent_decoded(part: &str) -> String {
    let mut decoded = Vec::with_capacity(part.len());
    let mut bytes = part.as_bytes();
    while let Some((&byte, rest)) = bytes.split_first() {
        let hex = rest.get(..2).filter(|hex| byte == b'%' && hex.iter().all(u8::is_ascii_hexdigit));
        let value = hex.and_then(|hex| u8::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok());
        decoded.push(value.unwrap_or(byte));
        bytes = if value.is_some() { &rest[2..] } else { rest };
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

fn number(part: &str, what: &'static str) -> Result<u64, BadRoute> {
    part.parse().map_err(|_| BadRoute::Number { what, text: part.chars().take(80).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    #[test]
    fn each_path_has_its_methods() {
        let parse = |method, path| Route::parse(method, path, None);
        assert_eq!(parse("POST", "/register"), Ok(Route::Register));
        assert_eq!(parse("POST", "/share"), Ok(Route::Share));
        assert_eq!(parse("POST", "/check_and_move"), Ok(Route::CheckAndMove));
        let bob = Route::Inbox { name: name("bob"), look: PeekOptions::default() };
        assert_eq!(parse("GET", "/inbox/bob"), Ok(bob.clone()));
        assert_eq!(parse("HEAD", "/inbox/b%6fb"), Ok(bob));
        assert_eq!(parse("POST", "/inbox/bob/attach"), Ok(Route::Attach { name: name("bob") }));
        assert_eq!(parse("POST", "/inbox/bob/acknowledge"), Ok(Route::Ack { name: name("bob") }));
        assert_eq!(parse("POST", "/inbox/bob/detach"), Ok(Route::Detach { name: name("bob") }));
        assert_eq!(parse("POST", "/streams"), Ok(Route::OpenProducer));
        assert_eq!(parse("PUT", "/streams/7/1"), Ok(Route::Send { producer: Id(7), number: Sequence(1) }));
        assert_eq!(parse("DELETE", "/streams/7"), Ok(Route::CloseProducer { producer: Id(7) }));
        for (path, allow) in [
            ("/register", "POST"),
            ("/inbox/bob", "GET, HEAD"),
            ("/inbox/bob/attach", "POST"),
            ("/streams/7/1", "PUT"),
            ("/streams/7", "DELETE"),
        ] {
            assert_eq!(parse("PATCH", path), Err(BadRoute::Method { allow }), "{path}");
        }
        for path in ["", "/", "/x", "/register/", "/inbox", "/inbox/bob/x", "/streams/7/1/2", "*"] {
            assert_eq!(parse("GET", path), Err(BadRoute::NoSuchPath), "{path}");
        }
        assert!(matches!(parse("GET", "/inbox/not%20a%20name"), Err(BadRoute::Name(_))));
        assert!(matches!(parse("GET", "/inbox/%ff"), Err(BadRoute::Name(_))));
        assert!(matches!(parse("PUT", "/streams/7/0"), Err(BadRoute::Number { .. })));
        assert!(matches!(parse("PUT", "/streams/x/1"), Err(BadRoute::Number { .. })));
    }

    #[test]
    fn a_query_says_what_of_an_inbox_is_wanted() {
        let look = |query: &str| match Route::parse("GET", "/inbox/bob", Some(query)) {
            Ok(Route::Inbox { look, .. }) => Ok(look),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error),
        };
        let (wait, consumer) = (Duration::from_millis(1500), Some((Id(5), Epoch(1))));
        let all = PeekOptions { after: Offset(3), limit: 2, wait, consumer, registration: None };
        assert_eq!(look("after=3&limit=2&wait=1.5&registration=5&epoch=1&_=9"), Ok(all));
        assert_eq!(look("wait=1e300").map(|look| look.wait), Ok(limits::HTTP_WAIT_MAX));
        assert_eq!(look("&&"), Ok(PeekOptions::default()));
        for error in
            ["after=x", "after=-1", "wait=-1", "wait=NaN", "limit=", "limit=0", "epoch=1", "registration=1", "after"]
        {
            assert!(matches!(look(error), Err(BadRoute::Query { .. })), "{error}");
        }
    }
}
