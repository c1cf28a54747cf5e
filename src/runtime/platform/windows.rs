//! The system calls of Windows, which is supported for development.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::windows::fs::{FileExt, OpenOptionsExt},
    path::Path,
    time::Duration,
};

/// Half of the main thread's stack.
pub(crate) const STACK_BUDGET_BYTES: usize = 1 << 19;

/// Windows tries again for two seconds before it reports a closed port.
pub(crate) const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// A file inherits the access list of its directory, because setting one would need `unsafe`.
pub(crate) fn private_file(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

pub(crate) fn private_dir(builder: &mut DirBuilder) -> &mut DirBuilder {
    builder
}

pub(crate) fn make_private(_: &File) -> io::Result<()> {
    Ok(())
}

/// A flush needs write access, and a directory opens only with this flag.
pub(crate) fn open_to_sync(path: &Path) -> io::Result<File> {
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

pub(crate) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.seek_read(&mut buffer[done..], offset + done as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => done += count,
        }
    }
    Ok(())
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.seek_write(&bytes[done..], offset + done as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => done += count,
        }
    }
    Ok(())
}

pub(crate) fn has_other_links(path: &Path) -> io::Result<bool> {
    Ok(winapi_util::file::information(File::open(path)?)?.number_of_links() > 1)
}

pub(crate) fn allocated_bytes(file: &File) -> io::Result<u64> {
    fs2::FileExt::allocated_size(file)
}

pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    fs2::available_space(dir).ok()
}

pub(crate) fn is_out_of_descriptors(_: &io::Error) -> bool {
    false
}

pub(crate) fn is_media_error(error: &io::Error) -> bool {
    const CRC: i32 = 23;
    const IO_DEVICE: i32 = 1_117;
    matches!(error.raw_os_error(), Some(CRC | IO_DEVICE))
}

/// A lock is mandatory here, so nobody can read its owner's ID in the first place.
pub(crate) fn is_running(_: u32) -> bool {
    false
}

pub(crate) fn raise_descriptor_limit(_: u64) -> Option<u64> {
    None
}

/// An fsync needs write access. Without that right, the file can still be inspected.
pub(crate) fn open_to_read(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path).or_else(|_| File::open(path))
}

/// Retries for a second, because a virus scanner may have either file open.
#[expect(clippy::disallowed_methods, reason = "real file I/O is not simulated")]
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    const ACCESS_DENIED: i32 = 5;
    const SHARING_VIOLATION: i32 = 32;
    for _ in 0..50 {
        match fs::rename(from, to) {
            Err(error)
                if matches!(error.raw_os_error(), Some(ACCESS_DENIED | SHARING_VIOLATION)) =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            renamed => return renamed,
        }
    }
    fs::rename(from, to)
}

pub(crate) fn free_inodes(_: &Path) -> Option<u64> {
    None
}

#[cfg(feature = "tls")]
pub(crate) fn is_world_accessible(_: &Path) -> bool {
    false
}

pub(crate) fn host_name() -> Option<String> {
    Some(std::env::var("COMPUTERNAME").ok()?.to_ascii_lowercase())
}

/// Catches Ctrl-C from now on, and completes at the first one.
#[cfg(feature = "http")]
pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move { interrupt.recv().await.unwrap_or_default() })
}
