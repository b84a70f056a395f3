//! Extractors of the unversioned routes, which fail with a [`LegacyResponse`].

use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use restante_proto::Name;

use super::fields::Fields;
use super::response::{INVALID_CLIENT, LegacyResponse};
use crate::transport::budget::{self, BufferPermit};
use crate::transport::context::Context;
use crate::transport::guard;

/// The client name in the path.
pub(super) struct InboxName(pub Name);

impl<S: Send + Sync> FromRequestParts<S> for InboxName {
    type Rejection = LegacyResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, LegacyResponse> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let Path(name) = path.map_err(|error| LegacyResponse::not_found(INVALID_CLIENT, error))?;
        Name::new(&name).map(Self).map_err(|error| LegacyResponse::not_found(INVALID_CLIENT, error))
    }
}

/// A parsed JSON body and its share of the buffer budget.
pub(super) struct LegacyBody(pub Fields, pub BufferPermit);

impl<S: Send + Sync> FromRequest<S> for LegacyBody {
    type Rejection = LegacyResponse;

    async fn from_request(request: Request, _: &S) -> Result<Self, LegacyResponse> {
        let (head, body) = request.into_parts();
        guard::check_content_type(&head)?;
        let (bytes, permit) = budget::read_body(&Context::of(&head).broker, body).await?;
        Ok(Self(Fields::parse(&bytes)?, permit))
    }
}
