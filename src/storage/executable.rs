//! A checksum of the running executable, which tells one build from another.
//!
//! It depends only on the contents, because container images do not keep modification times.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    sync::OnceLock,
};

use super::ChecksumWriter;

/// How much of the file is searched for the linker's build ID, which follows the program headers.
const HEAD_BYTES: u64 = 4_096;

/// The type (`NT_GNU_BUILD_ID`) and the owner of the ELF note that holds a build ID.
const BUILD_ID_NOTE: &[u8; 8] = b"\x03\0\0\0GNU\0";

/// Returns the checksum, or `None` if the executable cannot be read. The first call blocks.
pub(crate) fn checksum() -> Option<u64> {
    static CHECKSUM: OnceLock<Option<u64>> = OnceLock::new();
    *CHECKSUM.get_or_init(|| {
        // A deployment may have replaced the file at the executable's path already.
        let file = File::open("/proc/self/exe").or_else(|_| File::open(std::env::current_exe()?));
        file.and_then(|file| checksum_of(file.metadata()?.len(), file)).ok()
    })
}

/// Reads only the head if that contains a build ID, which is the linker's checksum of the rest.
fn checksum_of(len: u64, mut contents: impl Read) -> io::Result<u64> {
    let mut head = Vec::new();
    contents.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;

    let mut out = ChecksumWriter::buffered(io::sink());
    io::copy(&mut &head[..], &mut out)?;
    if !head.windows(BUILD_ID_NOTE.len()).any(|bytes| bytes == BUILD_ID_NOTE) {
        io::copy(&mut BufReader::with_capacity(1 << 20, contents), &mut out)?;
    }
    let (_, _, crc) = ChecksumWriter::finish(out)?;
    Ok(len << 32 | u64::from(crc))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum_with(head: &[u8], last_byte: u8) -> u64 {
        let contents = [head, &[0; 5_000], &[last_byte]].concat();
        checksum_of(contents.len() as u64, &contents[..]).unwrap()
    }

    #[test]
    fn whole_file_counts_unless_it_has_a_build_id() {
        assert_ne!(checksum_with(b"", 1), checksum_with(b"", 2));

        let with_id = |id: u8| [&BUILD_ID_NOTE[..], &[id]].concat();
        assert_ne!(checksum_with(&with_id(1), 0), checksum_with(&with_id(2), 0));
        assert_eq!(checksum_with(&with_id(1), 1), checksum_with(&with_id(1), 2));
        assert!(checksum().is_some());
    }
}
