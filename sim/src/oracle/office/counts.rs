//! How much a server says that there is, against how much there is by the log. What is not let go grows for as long as the server runs, and
//! what is forgotten is missed only when its time has come: clients notice neither.

use super::field;
use super::model::Model;
use crate::oracle::{Promise, Violation};

/// Judges what was told with an entry: `name=count` words, and `due=TIME` for when something is to be done by the clock. A word that is not
/// there is not judged.
///
/// # Errors
/// What is more or less than it should be; or what the server would come to only when it is late.
pub(super) fn judge(host: &str, told: &str, model: &Model) -> Result<(), Violation> {
    let number = |name: &str| field(told, name)?.parse::<u64>().ok();
    for (name, is) in counts(model) {
        let Some(counted) = number(name).filter(|counted| *counted != is) else { continue };
        let promise = if counted > is { Promise::Bounded } else { Promise::Honest };
        let text = format!("{host} counts {counted} of {name}, and there are {is}");
        return Err(Violation { promise, text });
    }
    let due = model.due().unwrap_or(u64::MAX);
    if let Some(reminded) = number("due").filter(|reminded| *reminded > due) {
        let text = format!("something is to be done at {due}, and {host} will think of it at {reminded}");
        return Err(Violation { promise: Promise::Available, text });
    }
    Ok(())
}

/// See [`restante_state::Totals`].
fn counts(model: &Model) -> [(&'static str, u64); 10] {
    let (messages, expiring, keeping) = model.messages();
    [
        ("clients", model.clients.len() as u64),
        ("streams", model.streams.len() as u64),
        ("channels", model.channels.len() as u64),
        ("waiting", model.clients.iter().map(|client| client.waiting().len() as u64).sum()),
        ("bytes", model.clients.iter().map(|client| client.waiting_bytes()).sum()),
        ("messages", messages),
        ("tracked", model.tracked.len() as u64),
        ("scheduled", model.later.len() as u64),
        ("expiring", expiring),
        ("keeping", keeping),
    ]
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::sharing::{Target, Terms};
    use restante_proto::{Id, Number, Origin};

    use super::super::model::Told;
    use super::*;

    /// Two clients, of whom one has sent the other a message that expires.
    fn model() -> Model {
        let (mut model, mut told) = (Model::default(), Told::new());
        let (stream, number, confirmed) = (Id::at(3, 0), Number(1), Number(0));
        let terms = Terms { receipt: false, expires_ms: 50, delay_ms: 0 };
        let commands = [
            Command::Register { nonce: 1, name: "alice", home: "a" },
            Command::Register { nonce: 2, name: "bob", home: "a" },
            Command::OpenStream { nonce: 3, name: "alice" },
            Command::Post { stream, number, confirmed, to: Target::Client("bob"), terms },
        ];
        for (index, command) in (1..).zip(commands) {
            model.command(Origin { incarnation: 1, boot: 1 }, Id::at(index, 0), &command, b"hello", &mut told);
        }
        model
    }

    #[test]
    fn what_servers_count_is_there_and_is_thought_of_in_time() {
        let (model, right) = (model(), "index=4 clients=2 streams=1 waiting=1 bytes=5 messages=1 expiring=1 due=50");
        let judge = |told: &str| super::judge("a", told, &model).map_err(|violation| violation.promise);
        assert_eq!(judge(right), Ok(()));
        assert_eq!(judge("index=4"), Ok(()));
        assert_eq!(judge(&right.replace("due=50", "due=40")), Ok(()), "it may look too early");
        for (from, to, promise) in [
            ("expiring=1", "expiring=2", Promise::Bounded),
            ("streams=1", "streams=2", Promise::Bounded),
            ("messages=1", "messages=0", Promise::Honest),
            ("bytes=5", "bytes=4", Promise::Honest),
            ("due=50", "due=51", Promise::Available),
            ("due=50", "due=18446744073709551615", Promise::Available),
        ] {
            assert_eq!(judge(&right.replace(from, to)), Err(promise), "{to}");
        }
    }
}
