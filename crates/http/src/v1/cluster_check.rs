//! The headers with which a client stays with one cluster, although its addresses lead to several.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderName, HeaderValue, UPGRADE};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use restante_proto::{ClusterId, ErrorCode};

use super::problem::Problem;
use crate::transport::context::Context;

/// In a request, the cluster that the client expects. In a response, the server's.
const CLUSTER: HeaderName = HeaderName::from_static("restante-cluster");
const RESTORED_FROM: HeaderName = HeaderName::from_static("restante-restored-from");
const CLAIMED_BY: HeaderName = HeaderName::from_static("restante-claimed-by");
/// The headers that a response may get.
pub(super) const HEADERS: [HeaderName; 3] = [CLUSTER, RESTORED_FROM, CLAIMED_BY];

/// Rejects a request that is meant for another cluster, and names this server's cluster in the response.
///
/// It precedes authentication, because another cluster would reject the credentials and so hide the cause.
pub(super) async fn check_cluster(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let Some(identity) = Context::of(&head).broker.cluster_identity() else {
        return next.run(Request::from_parts(head, body)).await;
    };
    let mut response = match expected_cluster(&head) {
        Err(problem) => problem.into_response(),
        Ok(Some(expected)) if expected != identity.id => {
            let detail = ErrorCode::WrongCluster { actual: identity.id, expected, restored_from: None };
            // A load balancer chooses another server only for a new connection.
            let problem = Problem::new(StatusCode::MISDIRECTED_REQUEST, "wrong_cluster", detail);
            ([(CONNECTION, "close")], problem).into_response()
        }
        Ok(_) => next.run(Request::from_parts(head, body)).await,
    };
    if identity.is_confirmed {
        let ids = [Some(identity.id), identity.related.restored_from, identity.related.claimed_by];
        for (name, id) in HEADERS.into_iter().zip(ids) {
            if let Some(value) = id.and_then(|id| HeaderValue::try_from(id.to_string()).ok()) {
                response.headers_mut().insert(name, value);
            }
        }
    }
    response
}

/// A browser cannot set the headers of a WebSocket, so that takes the id in its query.
fn expected_cluster(head: &Parts) -> Result<Option<ClusterId>, Problem> {
    let in_query = || {
        let query = head.uri.query().filter(|_| head.headers.contains_key(UPGRADE))?;
        query.split('&').find_map(|pair| pair.strip_prefix("cluster="))
    };
    let in_header = head.headers.get(CLUSTER).map(|value| value.to_str().unwrap_or_default());
    let parse = |text| match u128::from_str_radix(text, 16) {
        Ok(id) => Ok(ClusterId(id)),
        Err(_) => Err(Problem::invalid_field("Restante-Cluster", "must be a cluster id, in hexadecimal")),
    };
    in_header.or_else(in_query).map(parse).transpose()
}
