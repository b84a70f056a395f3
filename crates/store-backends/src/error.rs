//! Tells the causes of failed requests apart.
//!
//! object_store 0.14 gives no type to the errors of listings, of bulk deletions and of TLS, so their text decides.

use std::io::{self, ErrorKind};

use object_store::Error;
use restante_runtime::Misconfigured;

const REGION: &[&str] = &[
    "AuthorizationHeaderMalformed",
    "PermanentRedirect",
    "IllegalLocationConstraint",
    "InvalidRegion",
    "incorrectly configured region",
];
const CREDENTIALS: &[&str] =
    &["401 Unauthorized", "403 Forbidden", "AccessDenied", "ExpiredToken", "InvalidToken", "InvalidIdentityToken"];
const FULL: &[&str] = &["507 Insufficient Storage", "QuotaExceeded"];

/// Classifies an error, and joins the messages of its causes.
pub(crate) fn to_io_error(error: Error) -> io::Error {
    let mut text = error.to_string();
    let mut system_kind = None;
    for cause in std::iter::successors(std::error::Error::source(&error), |cause| cause.source()) {
        system_kind = system_kind.or(cause.downcast_ref::<io::Error>().map(io::Error::kind));
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    // A service's own words are in an XML document at the end of a long text.
    let element = |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0);
    let detail =
        element("Code").zip(element("Message")).map_or(text.clone(), |(code, message)| format!("{code}: {message}"));
    let detail = detail.split_whitespace().collect::<Vec<_>>().join(" ").replace("&#39;", "'");
    let says = |signs: &[&str]| signs.iter().any(|sign| text.contains(sign));
    let kind = match (error, system_kind) {
        // Without other credentials, object_store asks the metadata service of an EC2 instance for some.
        _ if says(&["/latest/api/token"]) => {
            let text = "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, put them in \
                        ~/.aws/credentials, or give the machine a role";
            return io::Error::new(ErrorKind::PermissionDenied, text);
        }
        _ if says(&["NoSuchBucket"]) => return io::Error::other(Misconfigured::Location(detail)),
        _ if says(&["invalid peer certificate"]) => return io::Error::other(Misconfigured::Certificate(detail)),
        _ if says(REGION) => return io::Error::other(Misconfigured::Region(detail)),
        _ if says(FULL) => ErrorKind::StorageFull,
        _ if says(CREDENTIALS) => ErrorKind::PermissionDenied,
        (Error::NotFound { .. }, _) => ErrorKind::NotFound,
        // S3 asks for a retry after this conflict, and has stored nothing.
        (Error::AlreadyExists { .. }, _) if !says(&["ConditionalRequestConflict"]) => ErrorKind::AlreadyExists,
        (Error::PermissionDenied { .. } | Error::Unauthenticated { .. }, _)
        | (_, Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)) => ErrorKind::PermissionDenied,
        (_, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) => ErrorKind::StorageFull,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, detail)
}
