//! The system calls that differ between Unix and Windows.

pub(crate) use self::os::*;

#[cfg(unix)]
mod os {
    use std::{
        fs::{DirBuilder, File},
        io,
        os::unix::fs::DirBuilderExt,
        path::Path,
    };

    use tokio::signal::unix::{SignalKind, signal};

    pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    /// Gives standard output mode 600 if it is a file. The shell has created it with its own umask.
    #[cfg(feature = "tls")]
    pub(crate) fn make_stdout_private() -> io::Result<()> {
        use std::{
            fs::Permissions,
            os::{fd::AsFd, unix::fs::PermissionsExt},
        };

        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if !stdout.metadata()?.is_file() {
            return Ok(());
        }
        stdout.set_permissions(Permissions::from_mode(0o600))
    }

    /// Catches Ctrl-C and SIGTERM from now on, and completes at the first of them.
    pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        Ok(async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        })
    }
}

#[cfg(windows)]
mod os {
    use std::{
        fs::{self, File},
        io,
        os::windows::fs::OpenOptionsExt,
        path::Path,
    };

    /// The directory inherits its parent's access list.
    pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
        const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
        File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)?.sync_all()
    }

    /// A file inherits its directory's access list.
    #[cfg(feature = "tls")]
    pub(crate) fn make_stdout_private() -> io::Result<()> {
        Ok(())
    }

    /// Catches Ctrl-C from now on, and completes at the first one.
    pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
        let mut interrupt = tokio::signal::windows::ctrl_c()?;
        Ok(async move { interrupt.recv().await.unwrap_or_default() })
    }
}
