//! The options that make a job unique, or relate it to others.

use std::time::Duration;

use pyo3::prelude::*;
use restante_client::{Id, JobRef, Message, Name, OnFailure, UniqueMode, Wait};

use crate::failure::Failure;
use crate::values::{Arg, argument, duration, millis, one_of};

// A pair of the queue and the id. It is a list if it comes from an outbox.
argument!(JobRef, |object| JobRef {
    queue: Name::new(object.get_item(0)?.extract()?).map_err(Failure::from)?,
    id: Id(object.get_item(1)?.extract()?),
});

/// Collects these options, because several of them make up one setting of a [`Message`].
#[derive(Default)]
pub struct Relations {
    mode: Option<UniqueMode>,
    key: Option<String>,
    debounce: Option<Duration>,
    max_wait: Option<Duration>,
    wait: Wait,
    awaited_by: Option<JobRef>,
}

impl Relations {
    /// Returns `None` for an unknown name.
    pub fn set(mut self, name: &str, value: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        match name {
            "unique" => self.mode = Some(unique_mode(&value.to_string())?),
            "unique_key" => self.key = Some(value.extract()?),
            "debounce" => self.debounce = Some(duration(value)?),
            "max_wait" => self.max_wait = Some(duration(value)?),
            "depends_on" => {
                self.wait.depends_on.extend(value.extract::<Vec<Arg<JobRef>>>()?.into_iter().map(|it| it.0))
            }
            "expects" => self.wait.expects = value.extract()?,
            "expect_timeout" => self.wait.timeout_ms = millis(duration(value)?),
            "on_failure" => self.wait.on_failure = failure_policy(&value.to_string())?,
            "barrier" => self.wait.is_barrier = value.extract()?,
            "awaited_by" => self.awaited_by = Some(value.extract::<Arg<JobRef>>()?.0),
            _ => return Ok(None),
        }
        Ok(Some(self))
    }

    pub fn apply(self, message: Message) -> Result<Message, Failure> {
        let Self { mode, key, debounce, max_wait, wait, awaited_by } = self;
        if max_wait.is_some_and(|max_wait| debounce.is_none_or(|delay| max_wait < delay)) {
            return Err(Failure::invalid("argument 'max_wait' needs debounce, and must be at least as long as that"));
        }
        let mut message = match (key, mode, debounce) {
            (None, None, None) => message,
            (Some(key), Some(mode), None) => message.unique(key, mode),
            (Some(key), None, Some(delay)) => message.debounce(key, delay, max_wait),
            (None, ..) => return Err(Failure::invalid("a unique or debounced job needs a unique_key")),
            (Some(_), ..) => {
                return Err(Failure::invalid("give either unique or debounce for a job with a unique key"));
            }
        };
        if wait.is_barrier || wait.expects > 0 || !wait.depends_on.is_empty() {
            message = message.wait(wait);
        }
        Ok(awaited_by.into_iter().fold(message, Message::awaited_by))
    }
}

fn unique_mode(name: &str) -> PyResult<UniqueMode> {
    match name {
        "until_started" => Ok(UniqueMode::UntilStarted),
        "until_ended" => Ok(UniqueMode::UntilEnded),
        other => Err(one_of(other, "\"until_started\" or \"until_ended\"")),
    }
}

fn failure_policy(name: &str) -> PyResult<OnFailure> {
    match name {
        "wait" => Ok(OnFailure::Wait),
        "fail" => Ok(OnFailure::Fail),
        "run" => Ok(OnFailure::Run),
        other => Err(one_of(other, "\"wait\", \"fail\" or \"run\"")),
    }
}
