//! `restante listen` and `restante peek`.

use clap::Args;
use restante_client::{Delivery, Inbox};
use restante_proto::Name;
use restante_proto::limits;
use serde::{Deserialize, Serialize};

use super::failure::{Exit, Failure, WhileDoing as _};
use super::http;
use super::interrupt::Interrupt;
use super::output::{self, Body, Output, grouped, printable};
use super::reach::Reach;

/// Largest answer to a look that is taken: 1 MiB of bodies, of which JSON may write each character as six.
const LOOK_BYTES_MAX: usize = 16 << 20;

/// Print what waits in an inbox, and what arrives, as it comes.
///
/// A message is acknowledged after it was printed: it leaves the inbox and is delivered to nobody again. An inbox has
/// one reader at a time: a newer one takes over, and the older one ends. Ctrl-C detaches cleanly.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante listen alice                          until Ctrl-C
  restante listen alice --count 1                the next message
  restante listen alice --json | jq -r .body
  restante listen alice --no-acknowledge         leave everything there

A line of --json has position, message, from, stream, number, time_ms, redelivered, headers, and body
(or body_base64 if the body is not UTF-8); channel, if it was sent to one; and receipt, if it is no message but
tells what became of one that was sent with --receipt delivered.")]
pub struct Listen {
    /// The client's name
    name: Name,
    /// End after so many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Acknowledge nothing: what was printed stays in the inbox, and no more than 65,536 messages are shown
    ///
    /// Another reader is replaced all the same; `restante peek` disturbs nobody.
    #[arg(long)]
    no_acknowledge: bool,
    #[command(flatten)]
    output: Output,
}

/// A delivery, as JSON has it. Ids are texts, since they are too large for a number of JavaScript.
#[derive(Serialize)]
struct Shown<'a> {
    position: u64,
    /// A look does not tell it.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    from: &'a str,
    stream: String,
    number: u64,
    time_ms: u64,
    redelivered: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    channel: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<Receipt>,
    headers: &'a [(String, String)],
    #[serde(flatten)]
    body: Body,
}

/// A delivered receipt, as JSON has it: the message is none, but tells what became of one.
#[derive(Serialize)]
struct Receipt {
    stream: String,
    number: u64,
    acknowledged: u32,
    ended: u32,
    expired: u32,
    dropped: u32,
}

impl Listen {
    /// Listens.
    ///
    /// # Errors
    /// No such client, another reader took over, or the cluster did not answer.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let listening = async {
            let client = reach.connect(None).await?;
            let window = if self.no_acknowledge { limits::READER_WINDOW_MAX } else { limits::READER_WINDOW_DEFAULT };
            let inbox = client.listen(&self.name, window).await.map_err(|error| self.ended(error.into()))?;
            Ok::<_, Failure>((client, inbox))
        };
        let (client, mut inbox) = interrupt.or(listening).await?;
        let printed = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            printed = self.print_all(&mut inbox) => printed,
        };
        // A second Ctrl-C does not wait for the cluster: what was not acknowledged will be delivered again.
        let detaching = async {
            if !self.no_acknowledge && printed.is_ok() {
                inbox.flush().await?;
            }
            inbox.close().await?;
            client.close().await;
            Ok::<_, Failure>(())
        };
        let detached = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            detached = detaching => detached.map_err(|failure| self.ended(failure)),
        };
        printed.and(detached)
    }

    async fn print_all(&self, inbox: &mut Inbox) -> Result<(), Failure> {
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let Some(delivery) = inbox.next().await else { return Ok(()) };
            let delivery = delivery.map_err(|error| self.ended(error.into()))?;
            let shown = shown(&delivery);
            self.output.print(&shown, |shown| text(shown, delivery.body.len()))?;
            if !self.no_acknowledge {
                inbox.acknowledge(delivery.position);
            }
            left -= 1;
        }
        Ok(())
    }

    fn ended(&self, failure: Failure) -> Failure {
        failure.while_doing(format_args!("cannot listen as {}", self.name))
    }
}

/// A delivery as a line.
pub fn line(delivery: &Delivery, output: Output) -> String {
    let shown = shown(delivery);
    if output.json { output::json(&shown) } else { text(&shown, delivery.body.len()) }
}

/// Look at what waits in an inbox, and change nothing.
///
/// Whoever reads the inbox goes on, and what is shown stays there without a mark.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante peek alice                            the ten that have waited longest
  restante peek alice --after 17                 those behind position 17
  restante peek alice --count 1000 --json | jq -r .body

A line of --json is as `restante listen` has it, without the message's id.")]
pub struct Peek {
    /// The client's name
    name: Name,
    /// Show at most so many messages
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Only what is behind that position
    #[arg(long, value_name = "POSITION", default_value_t = 0)]
    after: u64,
    #[command(flatten)]
    output: Output,
}

/// What `GET /v1/clients/NAME/inbox` says, as far as it is shown.
#[derive(Debug, Deserialize)]
struct Look {
    registration: u64,
    /// How many wait behind the position that was asked for, those in `messages` included.
    waiting: u64,
    messages: Vec<Waiting>,
}

/// See [`Look`].
#[derive(Debug, Deserialize)]
struct Waiting {
    position: u64,
    from: String,
    text: Option<String>,
    base64: Option<String>,
    headers: Vec<(String, String)>,
    time: u64,
    stream: u64,
    number: u64,
    redelivered: bool,
    channel: Option<String>,
    notice: Option<Notice>,
}

/// See [`Look`].
#[derive(Debug, Deserialize)]
struct Notice {
    stream: u64,
    number: u64,
    fate: Fate,
}

/// See [`Look`].
#[derive(Debug, Deserialize)]
struct Fate {
    acknowledged: u32,
    expired: u32,
    ended: u32,
    dropped: u32,
}

/// What is wrong, if anything is.
#[derive(Debug, Deserialize)]
struct Problem {
    detail: String,
}

impl Peek {
    /// Looks.
    ///
    /// # Errors
    /// No such client, or no server answered.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let (mut after, mut left, mut registration) = (self.after, self.count, None);
        loop {
            let looked = self.look(reach, after, left, registration).await;
            let seen = looked.while_doing(format_args!("cannot look into the inbox of {}", self.name))?;
            for message in &seen.messages {
                self.output.print(&message.shown(), |shown| text(shown, message.bytes()))?;
                after = message.position;
            }
            let shown = seen.messages.len() as u64;
            left = left.saturating_sub(shown);
            registration = Some(seen.registration);
            let more = seen.waiting.saturating_sub(shown);
            if shown == 0 || left == 0 || more == 0 {
                return self.conclude(after, more);
            }
        }
    }

    /// One answer, which has no more than a part of a large inbox. Positions are those of a registration.
    async fn look(&self, reach: &Reach, after: u64, count: u64, registration: Option<u64>) -> Result<Look, Failure> {
        let limit = count.min(limits::HTTP_INBOX_MESSAGES_MAX as u64);
        let registration = registration.map_or(String::new(), |registration| format!("&registration={registration}"));
        let path = format!("/v1/clients/{}/inbox?after={after}&limit={limit}{registration}", self.name);
        let (status, answer) = http::get_from_any(reach, &path, LOOK_BYTES_MAX).await?;
        if status.is_success() {
            let other = |error| Failure::new(Exit::Failed, format!("the server is of another version: {error}"));
            return serde_json::from_slice(&answer).map_err(other);
        }
        let problem = serde_json::from_slice(&answer).map(|Problem { detail }| detail);
        Err(Failure::new(Exit::Refused, problem.unwrap_or_else(|_| format!("the server answers {status}"))))
    }

    /// Says what there is besides.
    fn conclude(&self, last: u64, more: u64) -> Result<(), Failure> {
        if more > 0 {
            output::aside(&format!("{} more behind position {last}", grouped(more)));
        } else if last == self.after && !self.output.json {
            return output::print("nothing waits\n");
        }
        Ok(())
    }
}

impl Waiting {
    fn shown(&self) -> Shown<'_> {
        let body = match (&self.text, &self.base64) {
            (None, Some(base64)) => Body::Base64(base64.clone()),
            (text, _) => Body::Text(text.clone().unwrap_or_default()),
        };
        Shown {
            position: self.position,
            message: None,
            from: &self.from,
            stream: self.stream.to_string(),
            number: self.number,
            time_ms: self.time,
            redelivered: self.redelivered,
            channel: self.channel.as_deref(),
            receipt: self.notice.as_ref().map(|Notice { stream, number, fate }| Receipt {
                stream: stream.to_string(),
                number: *number,
                acknowledged: fate.acknowledged,
                ended: fate.ended,
                expired: fate.expired,
                dropped: fate.dropped,
            }),
            headers: &self.headers,
            body,
        }
    }

    /// How long the body is.
    fn bytes(&self) -> usize {
        let of_base64 = |text: &String| text.trim_end_matches('=').len() * 3 / 4;
        self.text.as_ref().map_or_else(|| self.base64.as_ref().map_or(0, of_base64), String::len)
    }
}

fn shown(delivery: &Delivery) -> Shown<'_> {
    Shown {
        position: delivery.position.0,
        message: Some(delivery.message.to_string()),
        from: &delivery.from,
        stream: delivery.stream.to_string(),
        number: delivery.number.0,
        time_ms: delivery.time.0,
        redelivered: delivery.redelivered,
        channel: delivery.channel.as_deref(),
        receipt: delivery.notice.map(|notice| Receipt {
            stream: notice.stream.to_string(),
            number: notice.number.0,
            acknowledged: notice.fate.acknowledged,
            ended: notice.fate.ended,
            expired: notice.fate.expired,
            dropped: notice.fate.dropped,
        }),
        headers: &delivery.headers,
        body: Body::new(&delivery.body),
    }
}

fn text(shown: &Shown<'_>, bytes: usize) -> String {
    if let Some(Receipt { stream, number, acknowledged, ended, expired, dropped }) = &shown.receipt {
        let mut lost = if *ended > 0 { format!(", {ended} were gone") } else { String::new() };
        if *expired > 0 {
            lost.push_str(&format!(", {expired} were too late"));
        }
        if *dropped > 0 {
            lost.push_str(&format!(", {dropped} had to make room"));
        }
        let of = format!("what was sent as number {number} of stream {stream}");
        return format!("{:>6}  receipt: {acknowledged} acknowledged {of}{lost}", shown.position);
    }
    let channel = shown.channel.map_or(String::new(), |channel| format!(" in {channel}"));
    let again = if shown.redelivered { " (again)" } else { "" };
    let mut headers = String::new();
    for (name, value) in shown.headers {
        headers.push_str(&format!(" [{}={}]", printable(name), printable(value)));
    }
    format!("{:>6}  {}{channel}{again}:{headers} {}", shown.position, shown.from, shown.body.for_people(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(body: &[u8], redelivered: bool) -> Shown<'static> {
        Shown {
            position: 12,
            message: Some("65536".into()),
            from: "alice",
            stream: "131072".into(),
            number: 3,
            time_ms: 5,
            redelivered,
            channel: None,
            receipt: None,
            headers: &[],
            body: Body::new(body),
        }
    }

    #[test]
    fn text_is_one_line_and_marks_repeats() {
        assert_eq!(text(&one(b"hello\n", false), 6), "    12  alice: hello");
        assert_eq!(text(&one(b"hello", true), 5), "    12  alice (again): hello");
        let in_channel = Shown { channel: Some("orders"), ..one(b"hello", false) };
        assert_eq!(text(&in_channel, 5), "    12  alice in orders: hello");
        let receipt =
            Some(Receipt { stream: "7".into(), number: 3, acknowledged: 1, ended: 0, expired: 0, dropped: 0 });
        let receipt = Shown { receipt, ..one(b"", false) };
        assert_eq!(text(&receipt, 0), "    12  receipt: 1 acknowledged what was sent as number 3 of stream 7");
    }

    #[test]
    fn json_has_the_body_in_the_form_that_fits() {
        let json = output::json(&one(b"hello", false));
        assert!(json.contains(r#""position":12"#) && json.contains(r#""body":"hello""#), "{json}");
        assert!(output::json(&one(&[0xff], false)).contains(r#""body_base64":"/w==""#));
    }

    #[test]
    fn a_look_shows_what_a_reader_would_see() {
        let look = |message: &str| {
            let look = format!(r#"{{"client": "bob", "registration": 9, "waiting": 1, "messages": [{message}]}}"#);
            let Look { messages, .. } = serde_json::from_str(&look).expect("a look");
            text(&messages[0].shown(), messages[0].bytes())
        };
        let about = r#""from": "alice", "headers": [], "time": 1, "stream": 7, "number": 3, "redelivered": false"#;
        assert_eq!(look(&format!(r#"{{"position": 12, "text": "hello", {about}}}"#)), "    12  alice: hello");
        let bytes = look(&format!(r#"{{"position": 12, "base64": "/w==", "channel": "orders", {about}}}"#));
        assert!(bytes.starts_with("    12  alice in orders: (1 bytes that are not text"), "{bytes}");
        let fate = r#"{"acknowledged": 1, "expired": 0, "ended": 0, "dropped": 0, "delivered": true}"#;
        let notice = format!(r#"{{"position": 2, "notice": {{"stream": 7, "number": 3, "fate": {fate}}}, {about}}}"#);
        assert!(look(&notice).starts_with("     2  receipt: 1 acknowledged"));
    }
}
