//! Small checksummed files that are replaced atomically.
//!
//! A file holds a format version, the encoded value, and the CRC-32 of both. It is written under a
//! temporary name, fsynced and renamed, and then the directory is fsynced (`sync_names`). A crash
//! therefore leaves either the old or the new contents. Corruption is reported with the file's
//! path.

use std::io::{self, ErrorKind, Read, Write};

use serde::{Serialize, de::DeserializeOwned};

use super::{Disk, DiskFile};
use crate::{
    encoding::codec::{self, CodecError},
    error::{Corruption, StartError},
};

/// The read limit. The largest of these files holds the schemas of the application's types, and
/// this is enough for a schema with 100,000 fields.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns the temporary name under which a file is written.
pub(super) fn temp_name(name: &str) -> String {
    format!("{name}.new")
}

/// Replaces the file atomically. It is durable on return.
pub(super) fn write<T: Serialize>(disk: &dyn Disk, name: &str, value: &T) -> io::Result<()> {
    write_temporary(disk, name, value)?.sync()?;
    disk.rename(&temp_name(name), name)?;
    // Fsync the directory, which makes the rename durable.
    disk.sync_names()
}

/// Replaces the file without an fsync. It survives a killed process, but a power failure may leave
/// it outdated or corrupt.
pub(super) fn write_unsynced<T: Serialize>(
    disk: &dyn Disk,
    name: &str,
    value: &T,
) -> io::Result<()> {
    write_temporary(disk, name, value)?.flush()?;
    disk.rename(&temp_name(name), name)
}

/// Removes the file, if it exists. The removal is durable on return.
pub(super) fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        // Even a missing file needs the fsync, because an earlier attempt may have failed there.
        _ => disk.sync_names(),
    }
}

fn write_temporary<T: Serialize>(
    disk: &dyn Disk,
    name: &str,
    value: &T,
) -> io::Result<Box<dyn DiskFile>> {
    let mut bytes = codec::encode_tagged(value);
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    let mut file = disk.create(&temp_name(name))?;
    file.write_all(&bytes)?;
    Ok(file)
}

/// Converts a failed write into a startup error that names the file.
pub(super) fn write_error(disk: &dyn Disk, name: &str, error: io::Error) -> StartError {
    StartError::io(format!("write {}", disk.path(name).display()), error)
}

/// Reads and verifies a file. Returns `None` if it does not exist.
pub(super) fn read<T: DeserializeOwned>(
    disk: &dyn Disk,
    name: &str,
) -> Result<Option<T>, StartError> {
    let context = || format!("read {}", disk.path(name).display());
    let reader = match disk.open(name) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.map_err(|e| StartError::io(context(), e))?,
    };
    let mut bytes = Vec::new();
    reader
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|e| StartError::io(context(), e))?;

    let corrupt = |offset: usize, reason: &str| {
        let file = disk.path(name);
        let reason = reason.to_owned();
        StartError::Damaged(Corruption { file, offset: offset as u64, reason })
    };
    let body_len = bytes
        .len()
        .checked_sub(4)
        .ok_or_else(|| corrupt(0, "the file is shorter than its checksum"))?;
    let (body, crc) = bytes.split_at(body_len);
    if crc32fast::hash(body).to_le_bytes() != crc {
        return Err(corrupt(0, "checksum does not match"));
    }

    match codec::decode_tagged(body) {
        Ok(value) => Ok(Some(value)),
        // The checksum matches, so the file is not corrupt. `Foreign` means that another version or
        // application wrote it.
        Err(CodecError::Format { .. }) => Err(StartError::Foreign {
            file: disk.path(name),
            reason: format!(
                "unsupported format version {}, expected {}",
                body[0],
                codec::FORMAT_VERSION
            ),
        }),
        // The value starts at offset 1, after the format version.
        Err(e) => Err(corrupt(1, &e.to_string())),
    }
}
