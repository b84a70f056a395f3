//! Lets concurrent requests share one survey, so that any number of consoles costs a bounded number of connections.

use std::sync::atomic::{AtomicU64, Ordering};

use restante_proto::monitoring::cluster::ClusterView;
use tokio::sync::Mutex;

use super::Survey;

/// The surveys of one server.
#[derive(Debug, Default)]
pub(crate) struct SharedSurveys {
    started: AtomicU64,
    /// The last view and the number of its survey, without and with digests. Locked while a survey runs.
    last: [Mutex<Option<(u64, ClusterView)>>; 2],
}

impl SharedSurveys {
    /// Returns the view from a survey that starts after this call, so that it shows the caller's earlier changes. It runs
    /// `survey` unless another caller's has done so meanwhile.
    pub async fn view(&self, digest: bool, survey: impl Future<Output = Survey>) -> ClusterView {
        let earlier = self.started.load(Ordering::Relaxed);
        let mut last = self.last[usize::from(digest)].lock().await;
        if let Some((_, view)) = last.as_ref().filter(|(number, _)| *number > earlier) {
            return view.clone();
        }
        let number = self.started.fetch_add(1, Ordering::Relaxed) + 1;
        last.insert((number, survey.await.assemble())).1.clone()
    }
}
