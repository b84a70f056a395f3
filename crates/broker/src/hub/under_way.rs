//! What the books hold for clients: nothing once all of them have left. What stays then grows for as long as the server runs.

use super::{Books, Hub};
use restante_proto::client::ClientRow;
use restante_proto::command::Command;
use restante_proto::{Epoch, RegistrationId};
use restante_state::PostOffice;

impl Hub {
    /// How much there is of each kind, as `kind=count`, space between; `sessions` and `requests` are what the others are held for.
    pub fn under_way(&self, office: &PostOffice) -> String {
        let books = self.lock();
        let is_alone = books.sessions.is_empty() && books.apart.requests == 0;
        let unanswered: usize = books.apart.streams.unanswered().iter().map(|(_, numbers)| numbers.len()).sum();
        let counts = [
            ("sessions", books.sessions.len()),
            ("requests", books.apart.requests),
            ("routes", books.streams.len()),
            ("closed", books.closed.len()),
            ("questions", books.nonces.len() + books.apart.abandoned.len()),
            ("readers", books.readers.len()),
            ("barriers", books.barriers.len()),
            ("sends", books.apart.waiting_sends()),
            ("watched", books.apart.watched()),
            ("opening", books.apart.streams.opening().len()),
            ("unanswered", unanswered),
            ("ghosts", if is_alone { books.ghosts(office) } else { 0 }),
            // Clients at home at a server that is none of the cluster's: nobody serves them there.
            ("strays", office.homes().filter(|home| office.server(home).is_none()).count()),
        ];
        counts.map(|(kind, count)| format!("{kind}={count}")).join(" ")
    }

    /// The streams that this server has open for senders that have none, by their ids, space between.
    pub fn own_streams(&self) -> String {
        let ids: Vec<String> = self.lock().apart.streams.ids().map(|id| id.0.to_string()).collect();
        ids.join(" ")
    }

    /// Has those detached whom everybody takes for attached here and who are not, and says whether there were any. `last`
    /// is as for [`Self::tell_again`].
    pub fn end_ghosts(&self, last: &mut u64, attached: &[(RegistrationId, Epoch)]) -> bool {
        let mut books = self.lock();
        let Books { readers, batches, home, .. } = &mut *books;
        if !batches.is_applied(*last) {
            return false;
        }
        let mut found = false;
        for (registration, epoch) in attached {
            if !readers.contains_key(registration) {
                *last = batches.push(&Command::Vanished { registration: *registration, epoch: *epoch, home });
                found = true;
            }
        }
        drop(books);
        if found {
            self.forward.notify_one();
        }
        found
    }
}

impl Books {
    /// Clients that everybody takes for attached here, or at a server that is none, and who are not.
    fn ghosts(&self, office: &PostOffice) -> usize {
        let (clients, _) = office.who(None, usize::MAX);
        let is_ghost = |row: &&ClientRow| {
            let is_elsewhere = row.home != self.home && office.server(&row.home).is_some();
            row.online && !is_elsewhere && !self.readers.contains_key(&row.registration)
        };
        clients.iter().filter(is_ghost).count()
    }
}
