//! The Rust worker, from which Python's threads or tasks pull their jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use pyo3::prelude::*;
use restante_client::{self as rust, WorkerOptions};
use tokio::sync::Notify;

use crate::delivery::{Delivery, Retry};
use crate::engine::{Engine, Local};
use crate::guard::{self, Guard};
use crate::operation::{Operation, Outcome};
use crate::runs::Runs;
use crate::values::{Arg, duration, fold_keywords};

pub fn options(concurrency: u32, keywords: &Bound<'_, PyAny>) -> PyResult<WorkerOptions> {
    fold_keywords(keywords, WorkerOptions::new(concurrency), |options, name, value| {
        Ok(Some(match name {
            "job_timeout" => options.job_timeout(duration(value)?),
            "max_jobs" => options.max_jobs(value.extract::<u64>()?),
            "max_prefetch" => options.max_prefetch(value.extract()?),
            "weights" => {
                let weights: BTreeMap<String, u32> = value.extract()?;
                weights.into_iter().fold(options, |options, (queue, weight)| options.weight(queue, weight))
            }
            "lease" => options.lease(duration(value)?),
            "sender" => options.sender(value.extract::<String>()?),
            "name" => options.name(value.extract::<String>()?),
            _ => return Ok(None),
        }))
    })
}

#[pyclass(frozen, module = "restante._native")]
pub struct Worker(Local<Handles>);

#[derive(Clone)]
struct Handles {
    worker: rust::Worker,
    runs: Arc<Runs>,
    arrived: Arc<WakeOne>,
}

#[derive(Default)]
struct WakeOne(Notify);

impl Wake for WakeOne {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Handles {
    /// Unlike [`rust::Worker::next`], this does not serve its callers in turn. A thread that has just finished a job
    /// takes the next one itself, which saves a thread switch per job.
    async fn next(&self) -> Option<Result<(rust::Job, rust::Slot), rust::Error>> {
        let waker = Waker::from(Arc::clone(&self.arrived));
        loop {
            if let Poll::Ready(next) = self.worker.poll_next(&mut Context::from_waker(&waker)) {
                // There may be a job, or the end, for the next caller too.
                self.arrived.0.notify_one();
                return next;
            }
            // A notification that has come since the poll is stored as a permit.
            self.arrived.0.notified().await;
        }
    }
}

impl Worker {
    pub fn new(engine: &'static Engine, worker: rust::Worker) -> Self {
        Self(Local::new(engine, Handles { worker, runs: Arc::default(), arrived: Arc::default() }))
    }

    fn get(&self) -> PyResult<(&'static Engine, Handles)> {
        Ok((self.0.engine(), self.0.with(Handles::clone)?))
    }
}

#[pymethods]
impl Worker {
    /// Yields a job with its slot once one may start, or `None` if the worker is stopped.
    fn next(&self) -> PyResult<Operation> {
        let (engine, handles) = self.get()?;
        Ok(Operation::new(engine, async move {
            let Some((job, slot)) = handles.next().await.transpose()? else { return Ok(None) };
            let key = handles.runs.start(&job, slot);
            let job = Delivery::of_job(engine, job);
            Ok(Some((job, Slot(Local::new(engine, SlotKey { runs: handles.runs, key })))))
        }))
    }

    fn running(&self) -> PyResult<usize> {
        Ok(self.0.with(|handles| handles.worker.running())?)
    }

    fn stop(&self) -> PyResult<()> {
        Ok(self.0.with(|handles| handles.worker.stop())?)
    }

    fn healthy(&self) -> PyResult<bool> {
        Ok(self.0.with(|handles| handles.worker.is_connected())?)
    }

    /// See [`rust::Worker::interrupt`].
    fn interrupt_running(&self) -> PyResult<()> {
        Ok(self.0.with(|handles| handles.worker.interrupt())?)
    }

    /// See [`guard::abandon`]. This keeps the GIL, so that no Python code runs after its lease has ended.
    fn abandon(&self, status: i32) -> PyResult<()> {
        self.0.with(|handles| drop(tokio::spawn(guard::abandon(handles.worker.clone(), status))))?;
        loop {
            std::thread::park();
        }
    }

    /// Starts a [`Guard`].
    #[pyo3(signature = (supervisor, limit, status, fd=None))]
    fn guard(&self, supervisor: u32, limit: Arg<Duration>, status: i32, fd: Option<i32>) -> PyResult<()> {
        self.0.with(|handles| {
            let Handles { worker, runs, .. } = handles.clone();
            let channel = fd.map(guard::channel).transpose()?;
            tokio::spawn(Guard { worker, runs, supervisor, channel, limit: limit.0, status }.run());
            Ok(())
        })?
    }

    /// Tells the guard that the interpreter still runs.
    fn heartbeat(&self) -> PyResult<()> {
        Ok(self.0.with(|handles| handles.runs.heartbeat())?)
    }

    /// Like `close`, for a caller that waits in several steps.
    fn closing(&self) -> PyResult<Outcome> {
        let (engine, handles) = self.get()?;
        Ok(Outcome::new(engine, async move { handles.worker.close().await }))
    }

    fn close(&self) -> PyResult<Operation> {
        let (engine, handles) = self.get()?;
        Ok(Operation::new(engine, async move { Ok(handles.worker.close().await?) }))
    }
}

/// A running handler's part of the concurrency. It also keeps the worker from starting the same job or key again.
#[pyclass(frozen, module = "restante._native")]
pub struct Slot(Local<SlotKey>);

struct SlotKey {
    runs: Arc<Runs>,
    key: u64,
}

impl Drop for SlotKey {
    fn drop(&mut self) {
        self.runs.finish(self.key);
    }
}

#[pymethods]
impl Slot {
    /// See [`Runs::set_timeout`].
    #[pyo3(signature = (timeout, max_attempts=None, delay=None))]
    fn set_timeout(
        &self,
        timeout: Arg<Duration>,
        max_attempts: Option<u32>,
        delay: Option<Arg<Duration>>,
    ) -> PyResult<()> {
        let retry = Retry::new(max_attempts, delay)?;
        Ok(self.0.with(|slot| slot.runs.set_timeout(slot.key, timeout.0, retry))?)
    }

    /// See [`Runs::excuse`].
    fn excuse(&self) -> PyResult<()> {
        Ok(self.0.with(|slot| slot.runs.excuse(slot.key))?)
    }

    /// [`Runs::overdue`] in seconds.
    fn overdue(&self) -> PyResult<f64> {
        Ok(self.0.with(|slot| slot.runs.overdue(slot.key).as_secs_f64())?)
    }

    fn free(&self) -> PyResult<()> {
        Ok(self.0.with(|slot| slot.runs.finish(slot.key))?)
    }
}
