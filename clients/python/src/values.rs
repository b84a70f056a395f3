//! Conversions of arguments and results.

use std::time::{Duration, SystemTime};

use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyDelta, PyDict, PyList, PyTuple};
use restante_client::{Address, Bookmark, Id, Name, Offset, Overflow, PublishAck, Recipients, Start, WhenFull};
use serde::Serialize;

use crate::failure::Failure;

/// A result that Python gets as dictionaries, lists and scalars. `restante._decode` makes dataclasses of those.
#[derive(Clone)]
pub struct Data<T>(pub T);

impl<'py, T: Serialize> IntoPyObject<'py> for Data<T> {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(pythonize::pythonize(py, &self.0)?)
    }
}

/// Becomes the fields of Python's `PublishAck`.
#[derive(Clone)]
pub struct Ack(pub PublishAck);

impl<'py> IntoPyObject<'py> for Ack {
    type Target = PyTuple;
    type Output = Bound<'py, Self::Target>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let PublishAck { id, duplicate, sequence, offset, retained, inboxes, skipped_full, scheduled, .. } = self.0;
        let merged = self.0.merged;
        let replaced = self.0.replaced.map(|id| id.0);
        let waiting = self.0.waiting;
        (id.0, duplicate, sequence.0, offset.0, retained, inboxes, skipped_full, scheduled, merged, replaced, waiting)
            .into_pyobject(py)
    }
}

/// An argument of a type that is defined in another crate.
pub struct Arg<T>(pub T);

/// Implements the extraction of an [`Arg`].
macro_rules! argument {
    ($type:ty, |$object:ident| $extract:expr) => {
        impl FromPyObject<'_, '_> for Arg<$type> {
            type Error = PyErr;

            fn extract($object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
                Ok(Arg($extract))
            }
        }
    };
}
pub(crate) use argument;

// A tuple of the kind and the name.
argument!(Address, |object| {
    let (kind, name): (Bound<'_, PyAny>, Bound<'_, PyAny>) = object.extract()?;
    let address = match kind.extract()? {
        "inbox" => Name::new(name.extract()?).map(Address::Inbox),
        "queue" => Name::new(name.extract()?).map(Address::Queue),
        "topic" => Name::topic(name.extract()?).map(Address::Topic),
        "broadcast" => Ok(Address::Broadcast),
        other => return Err(Failure::invalid(format_args!("{other:?} is not a kind of address")).into()),
    };
    address.map_err(Failure::from)?
});

// An address, or a list of client names.
argument!(Recipients, |object| match object.is_instance_of::<PyList>() {
    true => Recipients::Clients(names(&object.extract::<Vec<String>>()?)?),
    false => object.extract::<Arg<Address>>()?.0.into(),
});

argument!(Bookmark, |object| Bookmark {
    log: Id(object.getattr("log")?.extract()?),
    after: Offset(object.getattr("after")?.extract()?),
});

// A tuple of the kind and the value.
argument!(Start, |object| {
    let (kind, value): (String, Bound<'_, PyAny>) = object.extract()?;
    match kind.as_str() {
        "earliest" => Start::Earliest,
        "latest" => Start::Latest,
        "offset" => Start::Offset(Offset(value.extract()?)),
        "time" => Start::Time(value.extract::<SystemTime>()?.into()),
        "bookmark" => Start::Bookmark(value.extract::<Arg<Bookmark>>()?.0),
        other => return Err(one_of(other, "\"earliest\", \"latest\", an offset, a datetime or a Bookmark")),
    }
});

argument!(Overflow, |object| match object.extract::<String>()?.as_str() {
    "reject" => Overflow::Reject,
    "drop_oldest" => Overflow::DropOldest,
    other => return Err(one_of(other, "\"reject\" or \"drop_oldest\"")),
});

argument!(WhenFull, |object| match object.extract::<String>()?.as_str() {
    "reject" => WhenFull::Reject,
    "skip" => WhenFull::Skip,
    other => return Err(one_of(other, "\"reject\" or \"skip\"")),
});

pub fn one_of(given: &str, expected: &str) -> PyErr {
    Failure::invalid(format_args!("expected {expected}, not {given:?}")).into()
}

pub fn names(names: &[String]) -> Result<Vec<Name>, Failure> {
    names.iter().map(|name| Ok(Name::new(name)?)).collect()
}

/// Makes an error that was caused by the argument `name` say so.
pub fn in_argument(error: PyErr, name: &str, value: &Bound<'_, PyAny>) -> PyErr {
    let py = value.py();
    if error.is_instance_of::<PyOverflowError>(py) {
        return Failure::invalid(format_args!("argument '{name}': {value} is out of range")).into();
    }
    let _ = error.value(py).setattr("args", (format!("argument '{name}': {}", error.value(py)),));
    error
}

/// Calls `set` with each item of a dictionary of keyword arguments. `set` returns `None` for an unknown name.
pub fn fold_keywords<T>(
    keywords: &Bound<'_, PyAny>,
    mut target: T,
    set: impl Fn(T, &str, &Bound<'_, PyAny>) -> PyResult<Option<T>>,
) -> PyResult<T> {
    for (name, value) in keywords.cast::<PyDict>()? {
        let name: &str = name.extract()?;
        target = set(target, name, &value)
            .map_err(|error| in_argument(error, name, &value))?
            .ok_or_else(|| PyTypeError::new_err(format!("unexpected keyword argument '{name}'")))?;
    }
    Ok(target)
}

// A `timedelta`, or a number of seconds.
argument!(Duration, |object| match object.extract::<f64>() {
    Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|_| {
        Failure::invalid(format_args!("a duration must be finite and not negative, but is {seconds} seconds"))
    })?,
    Err(_) if object.is_instance_of::<PyDelta>() => object.extract()?,
    Err(_) => {
        let given = object.get_type().name()?;
        return Err(PyTypeError::new_err(format!("expected a number of seconds or a timedelta, not {given}")));
    }
});

pub fn duration(object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    Ok(object.extract::<Arg<Duration>>()?.0)
}

/// Applies `extract` to anything but `None`.
pub fn optional<'py, T>(
    object: &Bound<'py, PyAny>,
    extract: impl FnOnce(&Bound<'py, PyAny>) -> PyResult<T>,
) -> PyResult<Option<T>> {
    (!object.is_none()).then(|| extract(object)).transpose()
}

/// A duration in milliseconds, rounded up and saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
