//! The `/v1` JSON API. Its OpenAPI document is generated from the handlers and served at `/v1/openapi.json`.
//!
//! To add a route, write its handler in `routes`, and list it in [`routes()`] and in `routes::openapi`.

mod authentication;
mod extract;
mod headers;
mod middleware;
mod model;
pub(crate) mod problem;
mod query;
pub(crate) mod reply;
mod routes;

pub(crate) use self::middleware::with_middleware;
pub use self::model::cluster::Cluster;
pub use self::routes::openapi_document;
pub(crate) use self::routes::routes;
