//! The client list as implied by presence effects.

use std::collections::BTreeMap;

use super::model::Model;

/// The assigned server and online flag of each registration.
#[derive(Debug, Default)]
pub(super) struct PresenceView(BTreeMap<u64, (String, bool)>);

impl PresenceView {
    /// Applies an entry's presence effects.
    pub fn follow<'a>(&mut self, effects: impl Iterator<Item = &'a str>) {
        for effect in effects.filter(|effect| effect.starts_with("Presence(")) {
            let between =
                |from: &str, to: &str| effect.split_once(from).and_then(|(_, rest)| rest.split_once(to)).map(|it| it.0);
            let registration = between("registration: Id(", ")").and_then(|id| id.parse().ok());
            let (Some(registration), Some(server)) = (registration, between(" server: \"", "\"")) else { continue };
            if between("change: ", ",") == Some("Deregistered") {
                self.0.remove(&registration);
            } else {
                self.0.insert(registration, (server.to_owned(), effect.contains("online: true")));
            }
        }
    }

    /// Describes the first difference from the model, if any.
    pub fn difference(&self, model: &Model) -> Option<String> {
        let describe =
            |(server, online): (&str, bool)| format!("{} at {server}", if online { "online" } else { "offline" });
        for client in model.visible() {
            let actual = (client.server(), client.session().is_some());
            match self.0.get(&client.id.0) {
                Some((server, online)) if (server.as_str(), *online) == actual => {}
                Some((server, online)) => {
                    return Some(format!(
                        "{} is {}, but it is {}",
                        client.name,
                        describe((server, *online)),
                        describe(actual)
                    ));
                }
                None => return Some(format!("{} is not registered, but it is", client.name)),
            }
        }
        (self.0.len() != model.visible().count()).then(|| "a deregistered client or a reply inbox is listed".to_owned())
    }
}
