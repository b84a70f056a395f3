//! Reads a Mosquitto password file, which has a line `USER:HASH` for each user.

use std::collections::BTreeMap;

use restante_proto::Name;
use restante_proto::security::password_hash::PasswordHash;

/// A user of the file.
pub struct Entry {
    pub line: usize,
    /// `None` if the user has a line that cannot be imported.
    pub hash: Option<String>,
}

#[derive(Default)]
pub struct PasswordFile {
    pub users: BTreeMap<Name, Entry>,
    /// Line numbers with reasons. No reason quotes what follows a name, because that may be a password.
    pub problems: Vec<(usize, String)>,
}

impl PasswordFile {
    pub fn parse(contents: &[u8]) -> Self {
        let mut file = Self::default();
        for (line, text) in (1..).zip(contents.split(|byte| *byte == b'\n')) {
            // Mosquitto takes an indented `#` for the start of a name if the line has a colon.
            let is_comment = if text.contains(&b':') { text } else { text.trim_ascii() }.starts_with(b"#");
            if !is_comment
                && !text.trim_ascii().is_empty()
                && let Err(reason) = file.add(line, text)
            {
                file.problems.push((line, reason));
            }
        }
        file
    }

    fn add(&mut self, line: usize, text: &[u8]) -> Result<(), String> {
        // Mosquitto ignores empty fields, and those after the second.
        let mut fields = text.split(|byte| *byte == b':').filter(|field| !field.is_empty()).map(<[u8]>::trim_ascii);
        let (name, hash) = fields.next().zip(fields.next()).ok_or("the line is skipped: expected USER:HASH")?;
        let name = std::str::from_utf8(name).map_err(|_| "the line is skipped: the user name is not UTF-8")?;
        let name = Name::new(name).map_err(|error| format!("the line is skipped: {error}"))?;
        let hash = String::from_utf8_lossy(hash).into_owned();
        let checked = match (PasswordHash::check(&hash), self.users.get(&name)) {
            (Err(_), _) if fields.any(|field| field.starts_with(b"$")) => {
                return Err(
                    "the line is skipped: the user name has a colon, so Mosquitto does not accept it either".into()
                );
            }
            (Err(_), _) if !hash.starts_with('$') => {
                Err("its password is not hashed; `mosquitto_passwd -U` converts a file of plain passwords".to_owned())
            }
            (Err(error), _) => Err(error.to_string()),
            // Mosquitto 2.1 refuses such a file, and 2.0 may use either line.
            (Ok(()), Some(earlier)) if earlier.hash.as_ref() != Some(&hash) => {
                Err(format!("line {} gives it another hash; remove one of the lines", earlier.line))
            }
            (Ok(()), _) => Ok(()),
        };
        self.users.insert(name.clone(), Entry { line, hash: checked.is_ok().then_some(hash) });
        checked.map_err(|reason| format!("user {name} is skipped: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::request::samples::PASSWORD_HASHES;

    use super::*;

    #[test]
    fn names_are_kept_and_bad_lines_are_reported_without_their_secrets() {
        let [(_, a), (_, b), ..] = PASSWORD_HASHES;
        let text = format!(
            "# users: all\n\n Hall Lamp : {a}\r\nann@example.com:{b}:note\nAA-BB-01:{a}\nsite/7:{a}\n\
             plain:hunter2\nhunter2\naa:bb:{a}\ntwice:{a}\ntwice:{b}\ncut:$7$101$hunter2\nempty:"
        );
        let file = PasswordFile::parse(text.as_bytes());
        let imported = file.users.iter().filter(|(_, it)| it.hash.is_some()).map(|(name, it)| (name.as_str(), it.line));
        assert_eq!(
            Vec::from_iter(imported),
            [("AA-BB-01", 5), ("Hall Lamp", 3), ("ann@example.com", 4), ("site/7", 6)]
        );
        assert_eq!(Vec::from_iter(file.problems.iter().map(|it| it.0)), [7, 8, 9, 11, 12, 13]);
        assert!(file.problems.iter().all(|(_, reason)| !reason.contains("hunter2")));
    }
}
