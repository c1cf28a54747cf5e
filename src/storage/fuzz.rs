//! Fuzz targets for the on-disk formats. See [`crate::fuzz`].
//!
//! Each input is decoded twice: unchanged, and with its checksums fixed up, so that the fuzzer
//! reaches the code behind the checksum verification.
//!
//! Each `fuzz_*` function returns whether the input was accepted, and panics if it finds a bug. The
//! `*_seeds` functions return valid inputs for the fuzzer to mutate.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;

use super::{
    Disk, Identity, MemoryDisk, ReadBackCheck, ReadPacing, SnapshotLayout, SnapshotMeta,
    SnapshotState, SnapshotStore, atomic_file,
    backup::{self, Backup},
    cluster_meta::{PreviousCluster, StoredClusterMeta},
    log::{
        LogState, Record, Vote,
        index::WalIndex,
        records::{self, LogChange, RecordEncoder, WalRecord, WalReplay},
        scan, sled_format,
    },
    markers::divergence_marker::DivergenceMarker,
    skip_files::{self, CommandId, PANIC_FILE, PLEDGE_FILE, PanicRecord, SKIPPED_FILE},
    state_record::StateRecord,
};
use crate::{
    command::applier::Applier,
    encoding::{codec, payload::Encoding},
    fuzz::{Keeper, check_round_trip, sample_appliers},
    machine::erased::TypedMachine,
    node::offline::inspect::BackupSummary,
    types::ids::LogId,
};

/// The name under which the input is stored.
const INPUT_FILE: &str = "snapshot-1";

/// The size of the fixed trailer of both snapshots and backups.
const TRAILER_BYTES: usize = 12;

fn disk_with(name: &str, bytes: &[u8]) -> Arc<dyn Disk> {
    let disk = Arc::new(MemoryDisk::default());
    let written = disk.create(name).and_then(|mut file| file.write_all(bytes));
    written.expect("in-memory writes cannot fail");
    disk
}

fn read_file(disk: &dyn Disk, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = disk.open(name).and_then(|mut file| file.read_to_end(&mut bytes));
    read.expect("the file exists");
    bytes
}

/// Recomputes the CRC at the end of a metadata file.
fn with_trailing_checksum(bytes: &[u8]) -> Vec<u8> {
    let mut fixed = bytes.to_vec();
    if let Some((body, crc)) = fixed.split_last_chunk_mut::<4>() {
        *crc = crc32fast::hash(body).to_le_bytes();
    }
    fixed
}

/// Decodes the input as a small metadata file.
pub(crate) fn fuzz_metadata_file(bytes: &[u8]) -> bool {
    let read = |bytes: &[u8]| {
        let disk = disk_with(INPUT_FILE, bytes);
        let identity = atomic_file::read::<Identity>(&*disk, INPUT_FILE).is_ok();
        identity | atomic_file::read::<StoredClusterMeta>(&*disk, INPUT_FILE).is_ok()
    };
    check_round_trip::<Identity>(bytes)
        | check_round_trip::<StoredClusterMeta>(bytes)
        | check_round_trip::<PreviousCluster>(bytes)
        | check_round_trip::<DivergenceMarker>(bytes)
        | check_round_trip::<StateRecord>(bytes)
        | read(bytes)
        | read(&with_trailing_checksum(bytes))
}

pub(crate) fn metadata_file_seeds() -> Vec<Vec<u8>> {
    let disk = MemoryDisk::default();
    let identity = Identity { cluster: "c".into(), node: 1, disk: 2, engine: "wal".into() };
    let peers = [(1, "one:1".to_owned())].into();
    let meta = StoredClusterMeta { cluster_id: 1, boot_count: 2, bootstrap_peers: Some(peers) };
    atomic_file::write(&disk, "identity", &identity).expect("in-memory writes cannot fail");
    atomic_file::write(&disk, "belonging", &meta).expect("in-memory writes cannot fail");
    ["identity", "belonging"].map(|name| read_file(&disk, name)).into()
}

/// Decodes the input as each of the files that record a skip, and as a `SIXBELLS_SKIP` value.
pub(crate) fn fuzz_skip(bytes: &[u8]) -> bool {
    let setting = CommandId::parse(&String::from_utf8_lossy(bytes));
    if let Some(command) = setting {
        assert_eq!(CommandId::parse(&command.to_string()), setting);
    }
    setting.is_some() | check_skip_files(bytes) | check_skip_files(&with_trailing_checksum(bytes))
}

/// Returns whether `bytes` are valid as any skip file. Panics if its value does not round-trip.
fn check_skip_files(bytes: &[u8]) -> bool {
    let copy = MemoryDisk::default();
    let mut decoded = false;

    if let Ok(record) = skip_files::read_panic(&*disk_with(PANIC_FILE, bytes)) {
        skip_files::set_panic(&copy, record.as_ref()).expect("in-memory writes cannot fail");
        assert_eq!(skip_files::read_panic(&copy).ok(), Some(record));
        decoded = true;
    }

    if let Ok(pledge) = skip_files::read_pledge(&*disk_with(PLEDGE_FILE, bytes)) {
        skip_files::set_pledge(&copy, pledge.as_ref()).expect("in-memory writes cannot fail");
        assert_eq!(skip_files::read_pledge(&copy).ok(), Some(pledge));
        decoded = true;
    }

    if let Ok(skipped) = skip_files::read_skipped(&*disk_with(SKIPPED_FILE, bytes)) {
        skip_files::write_skipped(&copy, &skipped).expect("in-memory writes cannot fail");
        assert_eq!(skip_files::read_skipped(&copy).ok(), Some(skipped));
        decoded = true;
    }
    decoded
}

pub(crate) fn skip_seeds() -> Vec<Vec<u8>> {
    let command = CommandId { cluster_id: 0xabc, entry: LogId { term: 2, index: 17 }, offset: 1 };
    let record =
        PanicRecord { command, unapplied_from: 17, led_terms: [1, 2].into(), boot_count_max: 3 };
    let skipped = [command, CommandId { offset: 4, ..command }];

    let disk = MemoryDisk::default();
    skip_files::set_panic(&disk, Some(&record)).expect("in-memory writes cannot fail");
    skip_files::set_pledge(&disk, Some(&command)).expect("in-memory writes cannot fail");
    skip_files::write_skipped(&disk, &skipped).expect("in-memory writes cannot fail");

    let files = [PANIC_FILE, PLEDGE_FILE, SKIPPED_FILE].map(|name| read_file(&disk, name));
    files.into_iter().chain([command.to_string().into_bytes()]).collect()
}

/// Decodes the input as a WAL segment and as a sled slot.
pub(crate) fn fuzz_log(bytes: &[u8]) -> bool {
    let fixed = with_checksums(bytes);
    try_scan_segment(bytes) | try_scan_segment(&fixed) | try_decode_slot(bytes)
}

/// Scans the input as the first segment of a log, and checks that its records round-trip.
fn try_scan_segment(bytes: &[u8]) -> bool {
    let path = Path::new("log");
    let Ok(start) = scan::segment_start(path, bytes, None) else { return false };
    let mut replay = WalReplay::default();
    let mut index = WalIndex::default();
    let mut records = Vec::new();
    let used_bytes = scan::used_len(bytes);
    let result = scan::scan_segment(path, start, bytes, used_bytes, 0, &mut |scanned, location| {
        replay.apply(scanned)?;
        index.apply(scanned, location, &replay.state);
        records.push((*scanned, location));
        Ok(())
    });
    let _ = replay.missing_prefix();

    for (scanned, location) in records {
        let offset =
            usize::try_from(location.position - start).expect("the offset is within the input");
        let record = &bytes[offset..offset + location.length as usize];
        let decoded = records::decode(record, location.position).expect("the scan decoded it");
        let mut out = Vec::new();
        let mut writer = RecordEncoder {
            out: &mut out,
            position: location.position,
            durable_position: decoded.durable_position,
        };
        match scanned {
            WalRecord::Checkpoint(state) => writer.checkpoint(&state),
            WalRecord::Change(change) => writer.change(&change),
            WalRecord::Entry(_) => {
                let bytes = Bytes::copy_from_slice(record);
                writer.entry(
                    &records::decode_entry(&bytes, location.position).expect("it is an entry"),
                )
            }
        };
        assert_eq!(records::decode(&out, location.position).map(|again| again.record), Ok(scanned));
    }
    result.is_ok()
}

/// Decodes the input as a slot, the sled engine's run of entries, and checks that it round-trips.
fn try_decode_slot(bytes: &[u8]) -> bool {
    let Some((_, body)) = bytes.split_at_checked(sled_format::HEADER_BYTES) else { return false };
    // The checksum covers the first entry's index, which follows its 8-byte term.
    let first_index =
        body.get(8..16).and_then(<[u8]>::first_chunk).map_or(0, |at| u64::from_le_bytes(*at));
    let length = (body.len() as u64).to_le_bytes();
    let crc = sled_format::checksum(first_index, body).to_le_bytes();
    let encoded = Bytes::from([&crc[..], &length, body].concat());
    let _ = (
        sled_format::is_incomplete(bytes),
        sled_format::decode_slot(first_index, Bytes::copy_from_slice(bytes)),
    );
    let Ok((_, records)) = sled_format::decode_slot(first_index, encoded.clone()) else {
        return false;
    };
    assert_eq!(sled_format::encode_slot(&records).1, encoded);
    true
}

/// Returns a copy of a WAL segment in which the records have valid checksums.
fn with_checksums(file: &[u8]) -> Vec<u8> {
    let mut file = file.to_vec();
    let start = records::checkpoint_position(&file).unwrap_or(0);
    let mut offset = 0;
    while let Some(length) = file.get(offset..).and_then(records::declared_len)
        && let Some(record) = file.get_mut(offset..offset + length)
    {
        let crc = records::checksum(start.wrapping_add(offset as u64), &record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        offset += length;
    }
    file
}

pub(crate) fn log_seeds() -> Vec<Vec<u8>> {
    let id = |index| LogId { term: 2, index };
    let record = |index| Record { id: id(index), payload: Bytes::from_static(b"payload") };
    let vote = Vote { term: 2, voted_for: 1, committed: true };
    let mut file = Vec::new();
    let mut writer = RecordEncoder { out: &mut file, position: 1_000, durable_position: 900 };
    writer.checkpoint(&LogState { vote: Some(vote), last: Some(id(3)), ..LogState::default() });
    writer.entry(&record(4));
    writer.entry(&record(5));
    for change in [
        LogChange::Vote(vote),
        LogChange::Committed(id(4)),
        LogChange::TruncateAfter(Some(id(4))),
        LogChange::Purge(id(3)),
    ] {
        writer.change(&change);
    }
    let slot = sled_format::encode_slot(&[record(4), record(5)]).1.to_vec();
    let padded = [&file[..], &[0; 100]].concat();
    vec![file, padded, slot]
}

/// A state machine, saved with the prefix that a real snapshot has: the IDs of removed members.
struct FuzzSnapshotState(Applier);

impl SnapshotState for FuzzSnapshotState {
    fn layout(&self) -> SnapshotLayout {
        self.0.layout()
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        codec::write(&BTreeSet::from([7_u64]), out)?;
        self.0.save(out)
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        Ok(Box::new(|saved| load(saved).map(drop)))
    }
}

/// Loads a state that `FuzzSnapshotState` saved. `Keeper` is a test state machine.
fn load(saved: &mut dyn Read) -> io::Result<Applier> {
    let _: BTreeSet<u64> = codec::read(saved)?;
    let mut applier = Applier::new(TypedMachine::<Keeper>::boxed());
    applier.load(saved)?;
    Ok(applier)
}

/// Loads the input as a snapshot received from a peer.
pub(crate) fn fuzz_snapshot(bytes: &[u8]) -> bool {
    let mut fixed = bytes.to_vec();
    fix_snapshot_trailer(&mut fixed);
    try_load_snapshot(bytes) | try_load_snapshot(&fixed)
}

fn try_load_snapshot(bytes: &[u8]) -> bool {
    let Ok((_, Some(file))) = SnapshotStore::open(disk_with(INPUT_FILE, bytes)) else {
        return false;
    };
    assert!(check_round_trip::<SnapshotMeta>(&codec::encode(&file.meta)));
    file.load(ReadPacing::FullSpeed, |input| load(input).map(drop)).is_ok()
}

fn fix_snapshot_trailer(bytes: &mut [u8]) {
    if let Some((body, trailer)) = bytes.split_last_chunk_mut::<TRAILER_BYTES>() {
        trailer[..8].copy_from_slice(&(body.len() as u64).to_le_bytes());
        trailer[8..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    }
}

pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let last = Some(LogId { term: 2, index: 9 });
    let meta = SnapshotMeta { last, membership: Bytes::from_static(b"members") };
    let built = sample_appliers().map(|applier| {
        let disk = Arc::new(MemoryDisk::default());
        let (snapshots, _) = SnapshotStore::open(disk.clone()).expect("the disk is empty");
        snapshots
            .build(meta.clone(), FuzzSnapshotState(applier))
            .expect("in-memory writes cannot fail");
        let names = disk.names().expect("in-memory listing cannot fail");
        read_file(&*disk, &names[0])
    });
    built.into()
}

/// Loads the input as a backup file.
pub(crate) fn fuzz_backup(bytes: &[u8]) -> bool {
    let mut fixed = bytes.to_vec();
    fix_backup_trailers(&mut fixed);
    try_load_backup(bytes) | try_load_backup(&fixed)
}

fn try_load_backup(bytes: &[u8]) -> bool {
    let disk = disk_with(INPUT_FILE, bytes);
    let Ok(mut file) = disk.open(INPUT_FILE) else { return false };
    let Ok(info) = backup::verify(&mut *file, Path::new(INPUT_FILE)) else { return false };
    assert!(check_round_trip::<Backup>(&codec::encode(&info)));
    let _ = backup::read_state(&mut *file, &info, |input| BackupSummary::read(info.clone(), input));
    backup::read_state(&mut *file, &info, |input| load(input).map(drop)).is_ok()
}

/// Fixes up the lengths and checksums in the trailers.
fn fix_backup_trailers(file: &mut [u8]) -> Option<()> {
    let (rest, trailer) = file.split_last_chunk_mut::<TRAILER_BYTES>()?;
    let length = u32::from_le_bytes(*trailer.first_chunk()?) as usize;
    let (snapshot, info) = rest.split_at_mut(rest.len().checked_sub(length)?);
    fix_snapshot_trailer(snapshot);
    // The snapshot's length is the last field of the info.
    *info.last_chunk_mut()? = (snapshot.len() as u64).to_le_bytes();
    trailer[4..8].copy_from_slice(&crc32fast::hash(info).to_le_bytes());
    trailer[8..].copy_from_slice(backup::MAGIC);
    Some(())
}

pub(crate) fn backup_seeds() -> Vec<Vec<u8>> {
    let wrap = |snapshot: Vec<u8>| {
        let last = LogId { term: 2, index: 9 };
        let bytes = snapshot.len() as u64;
        let info = Backup {
            cluster: "c".into(),
            last,
            encoding: Encoding::Bincode,
            bytes,
            unverified: None,
        };
        let trailer = backup::encode_trailer(&info).expect("the info's length fits in a u32");
        [snapshot, trailer].concat()
    };
    snapshot_seeds().into_iter().map(wrap).collect()
}
