//! The Rust worker, from which Python's threads or tasks pull their jobs.

use parking_lot::Mutex;
use pyo3::prelude::*;
use restante_client::{self as rust, WorkerOptions};

use crate::delivery::Delivery;
use crate::engine::{Engine, Local};
use crate::operation::Operation;
use crate::values::{duration, fold_keywords};

pub fn options(concurrency: u32, keywords: &Bound<'_, PyAny>) -> PyResult<WorkerOptions> {
    fold_keywords(keywords, WorkerOptions::new(concurrency), |options, name, value| {
        Ok(Some(match name {
            "job_timeout" => options.job_timeout(duration(value)?),
            "max_jobs" => options.max_jobs(value.extract::<u64>()?),
            "max_prefetch" => options.max_prefetch(value.extract()?),
            "lease" => options.lease(duration(value)?),
            "sender" => options.sender(value.extract::<String>()?),
            "name" => options.name(value.extract::<String>()?),
            _ => return Ok(None),
        }))
    })
}

#[pyclass(frozen, module = "restante._native")]
pub struct Worker(pub Local<rust::Worker>);

impl Worker {
    fn get(&self) -> PyResult<(&'static Engine, rust::Worker)> {
        Ok((self.0.engine(), self.0.with(rust::Worker::clone)?))
    }
}

#[pymethods]
impl Worker {
    /// Yields a job with its slot once one may start, or `None` if the worker is stopped.
    fn next(&self) -> PyResult<Operation> {
        let (engine, worker) = self.get()?;
        Ok(Operation::new(engine, async move {
            let next = worker.next().await.transpose()?;
            Ok(next.map(|(job, slot)| (Delivery::of_job(engine, job), Slot(Local::new(engine, Some(slot).into())))))
        }))
    }

    fn running(&self) -> PyResult<usize> {
        Ok(self.0.with(rust::Worker::running)?)
    }

    fn stop(&self) -> PyResult<()> {
        Ok(self.0.with(rust::Worker::stop)?)
    }

    fn close(&self) -> PyResult<Operation> {
        let (engine, worker) = self.get()?;
        Ok(Operation::new(engine, async move { Ok(worker.close().await?) }))
    }
}

/// A running handler's part of the concurrency. It also keeps the worker from starting the same job or key again.
#[pyclass(frozen, module = "restante._native")]
pub struct Slot(Local<Mutex<Option<rust::Slot>>>);

#[pymethods]
impl Slot {
    fn free(&self) -> PyResult<()> {
        Ok(self.0.with(|slot| drop(slot.lock().take()))?)
    }
}
