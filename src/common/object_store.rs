//! The flags that name an object store and an encryption key.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use restante_encryption::AgeKeys;
use restante_object_format::{ObjectError, ObjectErrorKind};
use restante_runtime::ObjectStore;
use restante_store_backends::RealObjectStore;

use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// Where the object store is.
#[derive(Debug, Args)]
pub struct StoreArgs {
    /// The store for the old messages of retained topics and for the continuous backup: s3://BUCKET/PREFIX, or a directory
    /// that all servers share
    ///
    /// The region and the credentials for S3 come from AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, from the profile
    /// in ~/.aws, or from the role of the machine or pod. AWS_CA_BUNDLE names the certificate of a private CA.
    #[arg(long, value_name = "URL", env = "RESTANTE_OBJECT_STORE", help_heading = "Object store")]
    pub object_store: Option<String>,
    /// The URL of an S3-compatible service other than AWS [default: AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL", env = "RESTANTE_OBJECT_STORE_ENDPOINT", help_heading = "Object store")]
    pub object_store_endpoint: Option<String>,
}

impl StoreArgs {
    /// Prepares the store, if one is named. It is not contacted yet.
    pub fn open(&self) -> Result<Option<Arc<dyn ObjectStore>>, Failure> {
        let Some(location) = self.object_store.as_deref().filter(|location| !location.is_empty()) else {
            return Ok(None);
        };
        let store = RealObjectStore::new(location, self.object_store_endpoint.as_deref());
        Ok(Some(Arc::new(store.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?)))
    }
}

/// The key for objects and backup files.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// A file with age identities, from `restante object-store create-key` or `age-keygen`. The first encrypts objects and
    /// backup files, and all of them decrypt
    #[arg(long, value_name = "FILE", env = "RESTANTE_ENCRYPTION_KEY", help_heading = "Object store")]
    encryption_key: Option<PathBuf>,
}

impl KeyArgs {
    /// Reads the key file, if one is named.
    pub fn read(&self) -> Result<Option<AgeKeys>, Failure> {
        let Some(path) = &self.encryption_key else { return Ok(None) };
        AgeKeys::parse(&files::read_text(path)?).map(Some).map_err(|error| {
            Failure::new(Exit::Usage, format!("{} is not a key file: {error}", path.display()))
                .hint("Create one with `restante object-store create-key FILE`.")
        })
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        let exit = match error.kind {
            ObjectErrorKind::Unavailable
            | ObjectErrorKind::Full
            | ObjectErrorKind::Denied
            | ObjectErrorKind::NoStore
            | ObjectErrorKind::WrongRegion
            | ObjectErrorKind::Untrusted => Exit::Failed,
            ObjectErrorKind::NoKey | ObjectErrorKind::WrongKey => Exit::Usage,
            ObjectErrorKind::Missing
            | ObjectErrorKind::Damaged
            | ObjectErrorKind::NewerFormat
            | ObjectErrorKind::Inaccessible => Exit::BadData,
        };
        Self::new(exit, error.to_string()).hint(error.kind.action())
    }
}
