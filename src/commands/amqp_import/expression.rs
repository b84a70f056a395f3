//! RabbitMQ's regular expressions, which match anywhere in a name.

use std::iter::Peekable;
use std::str::Chars;

use restante_proto::security::permission::Wildcard;

/// An expression is not expanded if it has more alternatives or groups.
const ALTERNATIVES_MAX: usize = 256;

/// One name, or all names with a prefix or a suffix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    pub stem: String,
    pub wildcard: Wildcard,
}

impl Pattern {
    pub fn covers(&self, name: &str) -> bool {
        self.wildcard.matches(&self.stem, name)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    Start,
    End,
    Literal(char),
    /// `.`
    AnyCharacter,
    /// `.*`
    AnyText,
    /// Any other repetition.
    Repeated,
}

/// Returns patterns that cover only names which `expression` matches, and whether they cover all of those.
pub fn patterns(expression: &str) -> (Vec<Pattern>, bool) {
    let mut input = expression.chars().peekable();
    let is_small = expression.matches('(').count() <= ALTERNATIVES_MAX;
    let Some(alternatives) = is_small.then(|| expand(&mut input)).flatten().filter(|_| input.peek().is_none()) else {
        return (Vec::new(), false);
    };
    let found = Vec::from_iter(alternatives.iter().map(|tokens| patterns_of(tokens)));
    let is_exact = found.iter().all(|it| matches!(it, Some((_, true))));
    let patterns = found.into_iter().flatten().flat_map(|(patterns, _)| patterns);
    (patterns.filter(|it| it.wildcard != Wildcard::None || !it.stem.is_empty()).collect(), is_exact)
}

/// Multiplies out groups and `?`, up to the next closing parenthesis. Returns `None` for any syntax without a [`Token`].
fn expand(input: &mut Peekable<Chars<'_>>) -> Option<Vec<Vec<Token>>> {
    let mut finished = Vec::new();
    let mut current = vec![Vec::<Token>::new()];
    while let Some(character) = input.next_if(|it| *it != ')') {
        let single = |token| vec![vec![token]];
        let mut choices = match character {
            '|' => {
                finished.extend(std::mem::replace(&mut current, vec![Vec::new()]));
                continue;
            }
            '(' => {
                if input.next_if_eq(&'?').is_some() {
                    input.next_if_eq(&':')?;
                }
                let group = expand(input)?;
                input.next()?;
                group
            }
            '^' => single(Token::Start),
            '$' => single(Token::End),
            '.' => single(Token::AnyCharacter),
            '\\' => single(Token::Literal(input.next_if(char::is_ascii_punctuation)?)),
            '[' | '{' | '*' | '+' | '?' => return None,
            literal => single(Token::Literal(literal)),
        };
        match input.next_if(|it| "?*+".contains(*it)) {
            // RabbitMQ matches bytes, so `?` would apply to the last byte of another character.
            Some('?') if character.is_ascii() => choices.push(Vec::new()),
            Some('*') if character == '.' => choices = single(Token::AnyText),
            Some(_) => choices = single(Token::Repeated),
            None => {}
        }
        if finished.len() + current.len() * choices.len() > ALTERNATIVES_MAX {
            return None;
        }
        current = current.iter().flat_map(|start| choices.iter().map(move |end| [&start[..], end].concat())).collect();
    }
    finished.extend(current);
    Some(finished)
}

/// The patterns for one alternative, and whether they are exact.
fn patterns_of(tokens: &[Token]) -> Option<(Vec<Pattern>, bool)> {
    let (tokens, has_open_start) = match tokens {
        [Token::Start, Token::AnyText, rest @ ..] | [Token::AnyText, rest @ ..] => (rest, true),
        [Token::Start, rest @ ..] => (rest, false),
        rest => (rest, true),
    };
    let (tokens, has_open_end) = match tokens {
        [rest @ .., Token::AnyText, Token::End] | [rest @ .., Token::AnyText] => (rest, true),
        [rest @ .., Token::End] => (rest, false),
        rest => (rest, true),
    };
    let characters = tokens.iter().map(|token| match token {
        Token::Literal(literal) => Some(*literal),
        Token::AnyCharacter => Some('.'),
        _ => None,
    });
    let stem: String = characters.collect::<Option<_>>()?;
    let wildcards: &[Wildcard] = match (has_open_start, has_open_end) {
        (false, false) => &[Wildcard::None],
        (true, false) if !stem.is_empty() => &[Wildcard::Leading],
        // No pattern matches a stem in the middle of a name.
        (true, true) if !stem.is_empty() => &[Wildcard::Trailing, Wildcard::Leading],
        _ => &[Wildcard::Trailing],
    };
    let is_exact = wildcards.len() == 1 && !tokens.contains(&Token::AnyCharacter);
    Some((wildcards.iter().map(|&wildcard| Pattern { stem: stem.clone(), wildcard }).collect(), is_exact))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every sequence of one to `length` parts.
    fn sequences(parts: &[&str], length: usize) -> Vec<String> {
        let mut shorter = if length > 1 { sequences(parts, length - 1) } else { Vec::new() };
        shorter.push(String::new());
        shorter.iter().flat_map(|start| parts.iter().map(move |part| format!("{start}{part}"))).collect()
    }

    #[test]
    fn patterns_never_cover_more_than_their_expression() {
        let names = sequences(&["a", "b", "."], 2);
        for expression in sequences(&["^", "$", "a", ".", "*", "?", "|", r"(b+|\.)"], 4) {
            let (Some(matcher), (patterns, is_exact)) =
                (restante_proto::routing::NamePattern::new(&expression), patterns(&expression))
            else {
                continue;
            };
            for name in &names {
                let is_covered = patterns.iter().any(|it| it.covers(name));
                assert!(!(is_covered || is_exact) || is_covered == matcher.matches(name), "{expression} on {name}");
            }
        }
    }

    #[test]
    fn leading_lookahead_excludes_names() {
        let matcher = restante_proto::routing::NamePattern::new(r"^(?!amq\.|tmp).*").unwrap();
        assert_eq!(["jobs", "amq.x", "tmp1"].map(|name| matcher.matches(name)), [true, false, false]);
        assert_eq!(patterns(r"^(?!amq\.).*"), (Vec::new(), false));
    }
}
