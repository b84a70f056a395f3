//! Property test of the disk against a naive model that stores each file's visible and durable bytes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Write { file: usize, offset: u64, bytes: usize, fill: u8 },
    SetLen { file: usize, len: u64 },
    Sync { file: usize },
    Rename { from: usize, to: usize },
    Remove { file: usize },
    SyncDirectory,
    Kill,
    PowerCut,
}

const NAMES: [&str; 3] = ["x", "y", "z"];

fn step() -> impl Strategy<Value = Step> {
    let file = 0..NAMES.len();
    prop_oneof![
        6 => (file.clone(), 0u64..9000, 1usize..6000, 1u8..)
            .prop_map(|(file, offset, bytes, fill)| Step::Write { file, offset, bytes, fill }),
        2 => (file.clone(), 0u64..9000).prop_map(|(file, len)| Step::SetLen { file, len }),
        4 => file.clone().prop_map(|file| Step::Sync { file }),
        1 => (file.clone(), file.clone()).prop_map(|(from, to)| Step::Rename { from, to }),
        1 => file.prop_map(|file| Step::Remove { file }),
        3 => Just(Step::SyncDirectory),
        1 => Just(Step::Kill),
        2 => Just(Step::PowerCut),
    ]
}

/// A file, independent of its names (an inode).
#[derive(Debug, Clone, Default)]
struct ModelFile {
    visible: Vec<u8>,
    durable: Vec<u8>,
}

#[derive(Debug, Default)]
struct Model {
    files: BTreeMap<usize, ModelFile>,
    next: usize,
    names: BTreeMap<&'static str, usize>,
    /// Every state of the directory since its last sync, including the synced one.
    histories: Vec<BTreeMap<&'static str, usize>>,
}

impl Model {
    fn record_names(&mut self) {
        self.histories.push(self.names.clone());
    }
}

fn bytes_of(disk: &SimDisk, path: &str) -> Vec<u8> {
    let file = disk.open(path, OpenMode::Existing).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// Whether a power cut may turn `file` into `recovered`: each sector must be its durable or its visible version.
fn is_valid_crash_result(file: &ModelFile, recovered: &[u8]) -> bool {
    let low = file.visible.len().min(file.durable.len());
    let high = file.visible.len().max(file.durable.len());
    if recovered.len() < low || recovered.len() > high {
        return false;
    }
    let at = |bytes: &[u8], index: usize| bytes.get(index).copied().unwrap_or(0);
    (0..recovered.len()).step_by(512).all(|start| {
        let range = start..(start + 512).min(recovered.len());
        range.clone().all(|i| recovered[i] == at(&file.visible, i))
            || range.clone().all(|i| recovered[i] == at(&file.durable, i))
    })
}

fn run(seed: u64, steps: Vec<Step>) {
    let drive = Drive::new("a", seed, 0..=0);
    let mut disk = drive.attach();
    let mut model = Model::default();
    model.record_names();
    for step in steps {
        match step {
            Step::Write { file, offset, bytes, fill } => {
                let name = NAMES[file];
                disk.open(name, OpenMode::Create).unwrap().write_at(offset, &vec![fill; bytes]).unwrap();
                let id = model.names.get(name).copied().unwrap_or_else(|| {
                    model.next += 1;
                    model.names.insert(name, model.next);
                    model.record_names();
                    model.next
                });
                let visible = &mut model.files.entry(id).or_default().visible;
                let end = offset as usize + bytes;
                visible.resize(visible.len().max(end), 0);
                visible[offset as usize..end].fill(fill);
            }
            Step::SetLen { file, len } => {
                let Some(id) = model.names.get(NAMES[file]) else { continue };
                disk.open(NAMES[file], OpenMode::Existing).unwrap().set_len(len).unwrap();
                model.files.get_mut(id).unwrap().visible.resize(len as usize, 0);
            }
            Step::Sync { file } => {
                let Some(id) = model.names.get(NAMES[file]) else { continue };
                disk.open(NAMES[file], OpenMode::Existing).unwrap().sync().unwrap();
                let file = model.files.get_mut(id).unwrap();
                file.durable = file.visible.clone();
            }
            Step::Rename { from, to } => {
                let Some(id) = model.names.get(NAMES[from]).copied() else { continue };
                disk.rename(NAMES[from], NAMES[to]).unwrap();
                model.names.remove(NAMES[from]);
                model.names.insert(NAMES[to], id);
                model.record_names();
            }
            Step::Remove { file } => {
                let existed = model.names.remove(NAMES[file]).is_some();
                assert_eq!(disk.remove(NAMES[file]).is_ok(), existed);
                model.record_names();
            }
            Step::SyncDirectory => {
                disk.sync_directory("").unwrap();
                model.histories.clear();
                model.record_names();
            }
            Step::Kill => {
                drive.process_died();
                disk = drive.attach();
            }
            Step::PowerCut => {
                drive.power_cut();
                disk = drive.attach();
                let recovered: BTreeMap<String, Vec<u8>> =
                    disk.list("").unwrap().into_iter().map(|name| (name.clone(), bytes_of(&disk, &name))).collect();
                // The result must match some prefix of the directory changes, with every file in a valid state.
                let kept = model.histories.iter().find(|names| {
                    names.len() == recovered.len()
                        && names.iter().all(|(name, id)| {
                            recovered.get(*name).is_some_and(|bytes| is_valid_crash_result(&model.files[id], bytes))
                        })
                });
                let Some(kept) = kept.cloned() else { panic!("a power cut left {:?}", recovered.keys()) };
                for (name, id) in &kept {
                    let file = model.files.get_mut(id).unwrap();
                    file.visible = recovered[*name].clone();
                    file.durable = file.visible.clone();
                }
                model.names = kept;
                model.histories.clear();
                model.record_names();
            }
        }
        let names: Vec<&str> = model.names.keys().copied().collect();
        assert_eq!(disk.list("").unwrap(), names);
        for (name, id) in &model.names {
            assert!(bytes_of(&disk, name) == model.files[id].visible, "contents of {name} differ from the model");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn disk_matches_model(seed: u64, steps in prop::collection::vec(step(), 1..40)) {
        run(seed, steps);
    }
}
