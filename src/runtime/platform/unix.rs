//! The system calls of Linux and macOS.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
    time::Duration,
};

use rustix::{io::Errno, process};

/// Half of a thread's default stack.
pub(crate) const STACK_BUDGET_BYTES: usize = 1 << 20;

/// How much longer than a round trip a connection to a closed port takes to fail.
pub(crate) const REFUSAL_DELAY: Duration = Duration::ZERO;

/// Makes a new file accessible only to its owner.
pub(crate) fn private_file(options: &mut OpenOptions) -> &mut OpenOptions {
    options.mode(0o600)
}

pub(crate) fn private_dir(builder: &mut DirBuilder) -> &mut DirBuilder {
    builder.mode(0o700)
}

pub(crate) fn make_private(file: &File) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(0o600))
}

/// Opens a file or a directory in order to fsync it.
pub(crate) fn open_to_sync(path: &Path) -> io::Result<File> {
    File::open(path)
}

pub(crate) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

pub(crate) fn has_other_links(path: &Path) -> io::Result<bool> {
    Ok(path.metadata()?.nlink() > 1)
}

pub(crate) fn allocated_bytes(file: &File) -> io::Result<u64> {
    // `st_blocks` counts 512-byte units, regardless of the file system's block size.
    Ok(file.metadata()?.blocks() * 512)
}

pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    // A file system without a size limit, such as ramfs, reports no blocks at all.
    (stats.f_blocks != 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize))
}

pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Whether a read failed because of the medium. Some file systems report a bad checksum as `EBADMSG`.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

pub(crate) fn is_running(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(process::Pid::from_raw);
    // `EPERM` means that the process exists but belongs to another user.
    pid.is_some_and(|pid| matches!(process::test_kill_process(pid), Ok(()) | Err(Errno::PERM)))
}

/// Returns the limit on open files, after raising it if it is below `required`.
pub(crate) fn raise_descriptor_limit(required: u64) -> Option<u64> {
    let before = process::getrlimit(process::Resource::Nofile);
    if before.current.is_some_and(|limit| limit < required) {
        let raised = process::Rlimit { current: before.maximum, maximum: before.maximum };
        if let Err(error) = process::setrlimit(process::Resource::Nofile, raised) {
            tracing::debug!(%error, "failed to raise the limit on open files");
        }
    }
    process::getrlimit(process::Resource::Nofile).current
}

/// Opens a file to read it, and to fsync what an earlier process wrote.
pub(crate) fn open_to_read(path: &Path) -> io::Result<File> {
    File::open(path)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

pub(crate) fn free_inodes(dir: &Path) -> Option<u64> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    // Btrfs allocates inodes on demand, and reports none.
    (stats.f_files > 0).then_some(stats.f_favail)
}

#[cfg(feature = "tls")]
pub(crate) fn is_world_accessible(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.permissions().mode() & 0o007 != 0)
}

pub(crate) fn host_name() -> Option<String> {
    Some(rustix::system::uname().nodename().to_str().ok()?.to_owned())
}

/// Catches Ctrl-C and SIGTERM from now on, and completes at the first of them.
#[cfg(feature = "http")]
pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
