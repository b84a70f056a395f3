//! The settings of authentication.

use restante_proto::security::auth::TokenHash;

use super::jwt::JwtSettings;

/// How a server authenticates clients. Tokens, passwords and client certificates need no settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthSettings {
    /// The [hash](crate::hash_token) of a token for the user `admin`. The cluster installs each hash only once.
    pub admin_token_hash: Option<TokenHash>,
    /// The [hash](crate::hash_token) of a token that can read this server's metrics and nothing else. It belongs to no
    /// user, so it also works while the server has no state, and sees all namespaces.
    pub metrics_token_hash: Option<TokenHash>,
    /// The identity provider whose JWTs are accepted, if any.
    pub jwt: Option<JwtSettings>,
    /// The cost of hashing a new password. A stored hash keeps the cost that it was made with.
    pub password_cost: PasswordCost,
}

/// The parameters of Argon2id. Values below those of [`Self::MIN`] are raised to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PasswordCost {
    /// Memory per hash, in KiB.
    pub memory_kib: u32,
    /// Passes over that memory.
    pub iterations: u32,
}

impl PasswordCost {
    /// The lowest cost, which is safe only in tests and simulations.
    pub const MIN: Self = Self { memory_kib: argon2::Params::MIN_M_COST, iterations: argon2::Params::MIN_T_COST };
}

impl Default for PasswordCost {
    /// 19 MiB and two passes, as OWASP recommends.
    fn default() -> Self {
        Self { memory_kib: argon2::Params::DEFAULT_M_COST, iterations: argon2::Params::DEFAULT_T_COST }
    }
}
