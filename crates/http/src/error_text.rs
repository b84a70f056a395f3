//! The `detail` and the error code of error responses.

use std::fmt::Debug;

/// Maximum length of `detail`.
const DETAIL_CHARS_MAX: usize = 1000;

/// Truncates an error's text. Some errors quote their input, which can be as large as a request body.
pub(crate) fn truncate_detail(detail: impl ToString) -> String {
    detail.to_string().chars().take(DETAIL_CHARS_MAX).collect()
}

/// Returns the name of an enum variant in `snake_case`, so that HTTP and the Rust client name errors alike.
pub(crate) fn code_of(error: &impl Debug) -> String {
    let text = format!("{error:?}");
    let name = text.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
    let mut code = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !code.is_empty() {
            code.push('_');
        }
        code.push(letter.to_ascii_lowercase());
    }
    code
}
