//! Serves every route under `--base-path` as well.
//!
//! The routes also stay at the root, so a proxy may keep the prefix or strip it, and probes need not know it.

use axum::http::uri::{self, Uri};
use restante_broker::BasePath;

tokio::task_local! {
    /// The base path of the server whose connection this task serves. Problems are made in many places that know no
    /// request, such as error conversions and streams, and each links to its documentation.
    static BASE_PATH: BasePath;
}

/// Where a request points, relative to the base path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// Outside the base path, or none is set.
    Outside,
    /// Under the base path. This is the URI without it.
    Inside(Uri),
    /// At the base path itself. The console's relative links need the trailing slash, which this location has.
    Redirect(String),
}

pub(crate) fn resolve(uri: &Uri, base: &BasePath) -> Target {
    let Some(path) = base.strip_from(uri.path()) else { return Target::Outside };
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if path.is_empty() {
        return Target::Redirect(format!("{base}/{query}"));
    }
    let mut parts = uri::Parts::from(uri.clone());
    parts.path_and_query = format!("{path}{query}").parse().ok();
    Uri::from_parts(parts).map_or(Target::Outside, Target::Inside)
}

/// Runs `serving` with links that start with `base`.
pub(crate) fn scope<F: Future>(base: BasePath, serving: F) -> impl Future<Output = F::Output> {
    BASE_PATH.scope(base, serving)
}

/// The link to the documentation of an error code.
pub(crate) fn problem_link(code: &str) -> String {
    let base = BASE_PATH.try_with(BasePath::clone).unwrap_or_default();
    format!("{base}/v1/docs#problem-{code}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_and_authority_are_kept() {
        let target = |uri: &str| resolve(&uri.parse().unwrap(), &"/mq".parse().unwrap());
        assert_eq!(target("/mq/v1/queues?limit=1"), Target::Inside("/v1/queues?limit=1".parse().unwrap()));
        assert_eq!(target("http://host/mq/"), Target::Inside("http://host/".parse().unwrap()));
        assert_eq!(target("/mq?a=b"), Target::Redirect("/mq/?a=b".to_owned()));
        assert_eq!(target("/health/live"), Target::Outside);
    }
}
