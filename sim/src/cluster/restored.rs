//! What a cluster would know that begins with a backup: all that the old one knew, and nothing that was so only there.

use std::sync::Arc;

use bytes::Bytes;
use rand::RngExt as _;
use restante_broker::backup::{check, restore};
use restante_broker::{self as broker, Settings};
use restante_proto::backup::{Header, Parser, Part};
use restante_proto::client::ClientRow;
use restante_proto::peer::{Founding, FoundingMember};
use restante_proto::{ClusterId, Epoch, Position, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{Disk as _, File, OpenMode};
use restante_state::{PostOffice, Reading, Waiting};
use restante_storage::{DataDirectory, Log, LogSettings};

use super::restart::{contents, set_aside};
use crate::disk::Drive;
use crate::scenario::Restored;

/// No inbox had so many readers, and no log so many entries, between a backup and the end of its cluster.
const FAR: u64 = 1 << 30;

/// Restores a backup into the directory of a server, which loses its power, and founds a cluster by itself. A copy of the file
/// that is not as it was written has to be refused.
///
/// # Errors
/// What is not as it should be.
pub(super) async fn begin_with(backup: &[u8], settings: &Settings) -> Result<Restored, String> {
    let (header, before) = read(backup)?;
    refuses_what_is_spoilt(backup)?;
    let drive = Drive::new("a founder", runtime::rng().random(), 0..=0);
    restore(&*file(backup)?, Arc::new(drive.attach())).map_err(|error| format!("it is not restored: {error}"))?;
    drive.power_cut();
    let disk = Arc::new(drive.attach());
    let mut directory = DataDirectory::open(disk.clone()).map_err(words)?;
    // As a server that founds a cluster: where there is an identity, there has to be a log.
    let log = LogSettings { segment_bytes: settings.segment_bytes, cache_bytes: 0, shard: 0, reserve_bytes: 0 };
    Log::open(disk.clone(), log).await.map_err(words)?;
    let founding = found(&mut directory, settings).map_err(words)?;
    let opened = broker::Stored::open(disk.clone(), settings, directory.seed(), Some(founding)).await;
    let stored = opened.map_err(|error| format!("a server does not start with it: {error}"))?;
    compare(&before, &stored.post_office)?;
    let contents = contents(&stored.post_office, &stored.checkpoint).map_err(words)?;
    // Should it turn out damaged some day, it holds the backup's state no more, and joins its cluster again.
    drop(stored);
    set_aside(directory, disk, "a bit has changed")?;
    Ok(Restored { cluster: header.cluster.to_string(), applied: header.applied, digest: before.digest(), contents })
}

fn words(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn file(bytes: &[u8]) -> Result<Arc<dyn File>, String> {
    let disk = Drive::new("whoever keeps it", 0, 0..=0).attach();
    let file = disk.open("backup", OpenMode::CreateNew).map_err(words)?;
    file.write_at(0, bytes).map_err(words)?;
    Ok(file)
}

/// The state in it, as it was in the old cluster.
fn read(backup: &[u8]) -> Result<(Header, PostOffice), String> {
    let (mut parser, mut header, mut records) = (Parser::default(), None, Vec::<(Bytes, Bytes)>::new());
    parser.feed(backup);
    while let Some(part) = parser.next_part().map_err(words)? {
        match part {
            Part::Header(found) => header = Some(found),
            Part::Records(more) => records.extend(more),
            Part::End(_) => {}
        }
    }
    parser.finish().map_err(words)?;
    let records = records.into_iter().map(|(key, value)| (key.to_vec(), value));
    Ok((header.ok_or("it has no header")?, PostOffice::load(records).map_err(words)?))
}

/// A bit of it changes, or it is cut off.
fn refuses_what_is_spoilt(backup: &[u8]) -> Result<(), String> {
    let (mut random, mut spoilt) = (runtime::rng(), backup.to_vec());
    let at = random.random_range(0..backup.len());
    let how = if random.random_bool(0.8) {
        spoilt[at] ^= 1 << random.random_range(0..8);
        "with another bit in"
    } else {
        spoilt.truncate(at);
        "cut off at"
    };
    match check(&*file(&spoilt)?) {
        Ok(_) => Err(format!("{how} byte {at} of {}, it passes for whole", backup.len())),
        Err(_) => Ok(()),
    }
}

/// A cluster of this one server.
fn found(directory: &mut DataDirectory, settings: &Settings) -> std::io::Result<Founding> {
    let name = settings.name.clone();
    let server = ServerAddress { name: name.clone(), address: settings.address().to_owned() };
    let members = vec![FoundingMember { server, incarnation: 1, disk: directory.disk_id() }];
    let founding = Founding { members, quotas: settings.quotas };
    let (cluster, founding) = (ClusterId(runtime::rng().random()), Some(founding));
    let identity = restante_storage::Identity { cluster, name, incarnation: 1, founding };
    directory.set_identity(identity.clone())?;
    Ok(identity.founding.unwrap_or_else(|| unreachable!("it was just put there")))
}

/// Who was there is there, with all that waited; nobody reads, and what waits may have been read.
fn compare(before: &PostOffice, after: &PostOffice) -> Result<(), String> {
    same("the cluster's time", &before.time(), &after.time())?;
    same("what is due next", &before.next_due(), &after.next_due())?;
    same("the quotas", before.quotas(), after.quotas())?;
    let totals = |office: &PostOffice| restante_state::Totals { content_bytes_in_memory: 0, ..office.totals() };
    same("what there is in all", &totals(before), &totals(after))?;
    same("the channels", &before.channels(None, usize::MAX), &after.channels(None, usize::MAX))?;
    if after.applied() < before.applied() + FAR {
        return Err(format!(
            "ids may come again: it goes on at entry {}, behind {}",
            after.applied(),
            before.applied()
        ));
    }
    let listed = after.servers().count();
    if listed != 1 {
        return Err(format!("{listed} servers belong to a cluster that one has founded"));
    }
    let rows = |office: &PostOffice| -> Vec<ClientRow> {
        office.who(None, usize::MAX).0.into_iter().map(|row| ClientRow { online: false, ..row }).collect()
    };
    same("the clients", &rows(before), &rows(after))?;
    rows(before).iter().try_for_each(|client| compare_inboxes(client, before, after))
}

fn compare_inboxes(client: &ClientRow, before: &PostOffice, after: &PostOffice) -> Result<(), String> {
    let (name, id) = (&client.name, client.registration);
    let (Some(was), Some(is)) = (before.reader(id), after.reader(id)) else {
        return Err(format!("{name} has no inbox"));
    };
    if is.attached || is.reading != Reading::Nobody || is.epoch < Epoch(was.epoch.0 + FAR) {
        return Err(format!("an old reader of {name}'s inbox may still count: {was:?} was there, and {is:?} is"));
    }
    same(&format!("what {name} has acknowledged"), &(was.acknowledged, was.end), &(is.acknowledged, is.end))?;
    if is.redelivered_below <= is.end {
        return Err(format!(
            "what waits for {name} may have been delivered, and looks new from {}",
            is.redelivered_below
        ));
    }
    same(&format!("what {name} has joined"), &before.enlisted(name), &after.enlisted(name))?;
    same(&format!("how {name}'s inbox is set up"), &before.inbox_settings_of(name), &after.inbox_settings_of(name))?;
    let waiting = |office: &PostOffice| -> Vec<Waiting> {
        let mut all = office.waiting(id, Position(1), usize::MAX, usize::MAX);
        all.iter_mut().for_each(|waiting| waiting.delivery.redelivered = false);
        all
    };
    same(&format!("what waits for {name}"), &waiting(before), &waiting(after))?;
    let kept = |office: &PostOffice| office.history(name, Position(1), usize::MAX, usize::MAX);
    same(&format!("what {name} keeps"), &kept(before), &kept(after))
}

fn same<T: PartialEq + std::fmt::Debug>(what: &str, before: &T, after: &T) -> Result<(), String> {
    if before == after {
        Ok(())
    } else {
        Err(format!("{what}: {before:?} in the old cluster, {after:?} in the new one"))
    }
}
