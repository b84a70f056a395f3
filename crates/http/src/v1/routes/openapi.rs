//! Serves the OpenAPI document, and looks up query parameters in it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::Extension;
use axum::http::{Method, StatusCode};
use serde_json::Value;

use crate::transport::context::Context;
use crate::v1::problem::Problem;
use crate::v1::reply::Reply;

/// The OpenAPI 3.1 document of `/v1`, as served at `/v1/openapi.json`. A test generates it from the handlers.
pub static OPENAPI_DOCUMENT: &str = include_str!("../../../openapi.json");

/// The names of the query parameters of each operation, by its method and path, such as `PUT /v1/leader`.
static QUERY_PARAMETERS: LazyLock<BTreeMap<String, Vec<String>>> = LazyLock::new(|| {
    // One path is parsed at a time, because the whole document would take several megabytes as a `Value`.
    let members = |json| serde_json::from_str::<BTreeMap<&str, &serde_json::value::RawValue>>(json).expect(VALID);
    let mut operations = BTreeMap::new();
    for (path, item) in members(members(OPENAPI_DOCUMENT)["paths"].get()) {
        let item: Value = serde_json::from_str(item.get()).expect(VALID);
        for (method, operation) in item.as_object().expect(VALID) {
            let parameters = operation["parameters"].as_array().map_or(&[][..], Vec::as_slice);
            let names = parameters.iter().filter(|it| it["in"] == "query").filter_map(|it| it["name"].as_str());
            operations.insert(format!("{} {path}", method.to_uppercase()), names.map(str::to_owned).collect());
        }
    }
    operations
});

const VALID: &str = "the embedded OpenAPI document is valid";

/// Returns the query parameters that the document declares for `method` on `path`, which is a template such as
/// `/v1/queues/{queue}`. Returns `None` if there is no such operation.
pub(in crate::v1) fn query_parameters(method: &Method, path: &str) -> Option<&'static [String]> {
    QUERY_PARAMETERS.get(&[method.as_str(), path].join(" ")).map(Vec::as_slice)
}

/// `GET /v1/openapi.json`
pub(super) async fn document(Extension(context): Extension<Context>) -> Result<Reply, Problem> {
    let json = match context.broker.settings().base_path.as_str() {
        "" => bytes::Bytes::from(OPENAPI_DOCUMENT),
        url => OPENAPI_DOCUMENT.replacen('{', &format!(r#"{{"servers": [{{"url": {}}}],"#, Value::from(url)), 1).into(),
    };
    Ok(Reply::bytes(StatusCode::OK, "application/json", json))
}
