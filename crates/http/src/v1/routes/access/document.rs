//! The part of the OpenAPI document that describes access control.

use utoipa::OpenApi;
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{
    ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme,
};
use utoipa::openapi::{self, ContentBuilder, Ref, ResponseBuilder};

use super::{login, namespaces, objects, roles, tokens, users};
use crate::v1::authentication::is_stream;

#[derive(OpenApi)]
#[openapi(
    paths(
        login::identity, login::check, login::create_ticket, login::log_in, login::log_out,
        users::list, users::create, users::get, users::update, users::delete, users::set_password, users::remove_password,
        users::import_password, objects::list, objects::hand_over,
        roles::list, roles::create, roles::get, roles::update, roles::grant, roles::revoke, roles::delete,
        tokens::list, tokens::create, tokens::revoke,
        namespaces::list, namespaces::create, namespaces::get, namespaces::update, namespaces::set_quotas, namespaces::delete,
    ),
    tags(
        (name = "auth", description = "The caller's identity and permissions, and credentials for browsers."),
        (name = "users", description = "Users and their passwords."),
        (name = "roles", description = "Named sets of permissions."),
        (name = "tokens", description = "API tokens."),
        (name = "namespaces", description = "Tenants and their quotas. A request acts in the namespace of its user. An \
             administrator of the cluster selects another with the header `Restante-Namespace` or with `?namespace=`."),
    ),
)]
struct Document;

/// Adds the access routes to `document`, and to every operation its security schemes and their errors.
pub(in crate::v1::routes) fn complete_document(mut document: openapi::OpenApi) -> openapi::OpenApi {
    let mut access = Document::openapi();
    for_each_operation(&mut access, |_, is_read, operation| add_common_errors(operation, is_read));
    document.merge(access);
    document.components.get_or_insert_default().add_security_schemes_from_iter(security_schemes());
    document.security = Some(requirements(&["token", "password"]));
    for_each_operation(&mut document, |path, _, operation| {
        if is_stream(path) {
            operation.security = Some(requirements(&["token", "password", "ticket"]));
        }
        if path.contains("{queue}") || path == "/v1/delayed" {
            add_error(operation, "409", "`locked`: the queue is exclusive to another user's connection.");
        }
        add_error(operation, "401", "`unauthenticated`: the credentials are missing, wrong, expired or revoked.");
        add_error(
            operation,
            "403",
            "`permission_denied`, with the missing `permission`; `not_owner`; `other_namespace`.",
        );
        add_error(
            operation,
            "429",
            "A quota is reached, or too many logins have failed. Retry after `Retry-After` seconds.",
        );
        add_error(operation, "431", "`too_large`: the URL and the headers exceed 16 KiB.");
        if operation.request_body.is_some() {
            add_error(operation, "415", "Unsupported content type.");
        }
        add_error(operation, "503", "Temporarily unavailable. Retry after `Retry-After` seconds.");
    });
    document
}

fn security_schemes() -> [(&'static str, SecurityScheme); 3] {
    let http = |scheme, about| SecurityScheme::Http(HttpBuilder::new().scheme(scheme).description(Some(about)).build());
    let ticket =
        ApiKeyValue::with_description("ticket", "A ticket from `POST /v1/auth/tickets`, for browsers' streams.");
    [
        ("token", http(HttpAuthScheme::Bearer, "An API token or a JWT.")),
        ("password", http(HttpAuthScheme::Basic, "`USER` or `NAMESPACE/USER`, and the user's password.")),
        ("ticket", SecurityScheme::ApiKey(ApiKey::Query(ticket))),
    ]
}

/// Any one of `schemes`, or none: authentication may be off, or the client may have a certificate.
fn requirements(schemes: &[&str]) -> Vec<SecurityRequirement> {
    let named = schemes.iter().map(|scheme| SecurityRequirement::new(*scheme, Vec::<String>::new()));
    named.chain([SecurityRequirement::default()]).collect()
}

fn add_common_errors(operation: &mut Operation, is_read: bool) {
    add_error(operation, "400", "Invalid request.");
    add_error(operation, "413", "`too_large`: the request body, or a text in the request, has too many bytes.");
    if !is_read {
        add_error(operation, "504", "Outcome unknown.");
    }
}

/// Documents an error status, unless the operation describes it itself.
fn add_error(operation: &mut Operation, status: &str, description: &str) {
    operation.responses.responses.entry(status.to_owned()).or_insert_with(|| {
        let content = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
        ResponseBuilder::new().description(description).content("application/problem+json", content).build().into()
    });
}

/// Visits each operation with its path and whether it is a `GET`.
fn for_each_operation(document: &mut openapi::OpenApi, mut visit: impl FnMut(&str, bool, &mut Operation)) {
    for (path, item) in &mut document.paths.paths {
        item.get.iter_mut().for_each(|operation| visit(path, true, operation));
        for operation in [&mut item.post, &mut item.put, &mut item.patch, &mut item.delete].into_iter().flatten() {
            visit(path, false, operation);
        }
    }
}
