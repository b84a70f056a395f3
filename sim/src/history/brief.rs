//! Shortens the `Debug` or JSON form of any value, so that new operations and options need no code to be displayed.

use std::fmt::Debug;

/// The values of fields that are left out.
const DEFAULTS: [&str; 6] = ["None", "null", "false", "0", "[]", "\"\""];
/// The types that are shown as the number that they wrap.
const NUMBERS: [&str; 8] = ["Id", "Offset", "Sequence", "Tag", "Epoch", "Time", "Timestamp", "NamespaceId"];
/// A number with more digits is a request id or a hash, and is cut off.
const DIGITS_MAX: usize = 20;

/// Formats `value` on one line, without quotes, wrappers and the fields that are absent, empty, false or 0.
pub fn brief(value: &(impl Debug + ?Sized)) -> String {
    items(&mut format!("{value:?}").as_str()).join(", ")
}

/// Consumes a comma-separated list up to and including its closing bracket, and returns the shortened items.
fn items(rest: &mut &str) -> Vec<String> {
    let mut items = Vec::new();
    loop {
        let start = *rest;
        let text = item(rest);
        let field = start[..start.len() - rest.len()].split_once(':');
        if !text.is_empty() && !field.is_some_and(|(_, value)| DEFAULTS.contains(&value.trim())) {
            items.push(text);
        }
        if next(rest) != Some(',') {
            return items;
        }
    }
}

fn item(rest: &mut &str) -> String {
    let mut text = String::new();
    loop {
        let (word, after) = rest.split_at(rest.find(|c| "\":,()[]{}".contains(c)).unwrap_or(rest.len()));
        let word = word.trim();
        *rest = after;
        if rest.is_empty() || rest.starts_with([',', ')', ']', '}']) {
            let is_long = word.len() > DIGITS_MAX && word.parse::<u128>().is_ok();
            return if is_long { format!("{text}{}…", &word[..6]) } else { text + word };
        }
        text += &match next(rest) {
            Some('"') => string(rest),
            Some(':') => format!("{word}: "),
            Some('[') => format!("{word}[{}]", items(rest).join(", ")),
            _ => group(word, rest),
        };
    }
}

/// Consumes the fields of the struct, variant or tuple called `name`.
fn group(name: &str, rest: &mut &str) -> String {
    let is_number = NUMBERS.contains(&name) && rest.starts_with(|c: char| c.is_ascii_digit());
    let fields = items(rest).join(", ");
    match name {
        _ if is_number || name == "Some" => fields,
        _ if !name.is_empty() && fields.starts_with(&format!("{name}(")) => fields,
        _ if name == "TokenHash" || (fields.is_empty() && !name.is_empty()) => name.to_owned(),
        _ => format!("{name}({fields})"),
    }
}

/// Consumes a string up to and including its closing quote.
fn string(rest: &mut &str) -> String {
    let mut text = String::new();
    while let Some(c) = next(rest).filter(|c| *c != '"') {
        text.push(c);
        if c == '\\' {
            text.extend(next(rest));
        }
    }
    if text.is_empty() { "\"\"".to_owned() } else { text }
}

fn next(rest: &mut &str) -> Option<char> {
    let c = rest.chars().next()?;
    *rest = &rest[c.len_utf8()..];
    Some(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_out_only_defaults_and_wrappers() {
        for (long, short) in [
            (r#"Update { user: "a,(b", roles: None, disabled: Some(false) }"#, "Update(user: a,(b, disabled: false)"),
            ("Read { start: Offset(Offset(3)), limit: 0, sizes: [0, 1] }", "Read(start: Offset(3), sizes: [0, 1])"),
            (r#"{"Removed":{"messages":2,"more":false}}"#, "(Removed: (messages: 2))"),
            ("Retry { delay_ms: None }", "Retry"),
            ("Open(unbalanced", "Open(unbalanced)"),
        ] {
            assert_eq!(brief(&format_args!("{long}")), short);
        }
    }
}
