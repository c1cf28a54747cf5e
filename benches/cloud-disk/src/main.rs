//! A FUSE file system whose only file, `disk`, behaves like cloud block storage: each write takes
//! a fixed time, any number of writes overlap, and reads and flushes are free. The data is in memory.
//!
//! Usage: `sixbells-cloud-disk MOUNT_POINT GIB WRITE_US`. The script `run` puts ext4 on the file.

#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the real clock and threads; `runtime` is for the library"
)]

use std::{
    env,
    ffi::OsStr,
    io,
    sync::{Mutex, MutexGuard, PoisonError, mpsc},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::bail;
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, Request,
    WriteFlags,
};

const DISK: INodeNo = INodeNo(2);
const CACHE_TIME: Duration = Duration::from_hours(24);

/// A write whose data is stored, and whose reply waits.
struct DelayedWrite {
    due: Instant,
    bytes: u32,
    reply: ReplyWrite,
}

struct CloudDisk {
    data: Mutex<Vec<u8>>,
    write_time: Duration,
    /// Every write takes equally long, so the queue is in the order of the due times.
    delayed: mpsc::Sender<DelayedWrite>,
}

impl CloudDisk {
    fn data(&self) -> MutexGuard<'_, Vec<u8>> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn attributes(&self, ino: INodeNo) -> FileAttr {
        FileAttr {
            ino,
            kind: if ino == DISK { FileType::RegularFile } else { FileType::Directory },
            size: self.data().len() as u64,
            perm: 0o700,
            nlink: 1,
            blksize: 4096,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
        }
    }
}

impl Filesystem for CloudDisk {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // By default, the kernel lets only a few writes overlap.
        let limits = config.set_max_background(1024).and(config.set_congestion_threshold(1024));
        limits
            .map(drop)
            .map_err(|nearest| io::Error::other(format!("FUSE allows {nearest} writes")))
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == "disk" {
            reply.entry(&CACHE_TIME, &self.attributes(DISK), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHE_TIME, &self.attributes(ino));
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let data = self.data();
        let rest = data.get(offset as usize..).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let due = Instant::now() + self.write_time;
        let start = offset as usize;
        match self.data().get_mut(start..start + bytes.len()) {
            Some(range) => range.copy_from_slice(bytes),
            None => return reply.error(Errno::ENOSPC),
        }
        // A reply that is dropped fails its write.
        drop(self.delayed.send(DelayedWrite { due, bytes: bytes.len() as u32, reply }));
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }
}

fn main() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [mount_point, gib, write_us] = &arguments[..] else {
        bail!("usage: sixbells-cloud-disk MOUNT_POINT GIB WRITE_US");
    };

    let (delayed, queue) = mpsc::channel();
    thread::spawn(move || {
        for DelayedWrite { due, bytes, reply } in queue {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            reply.written(bytes);
        }
    });

    // The operating system provides the zeroed pages only as they are written.
    let data = Mutex::new(vec![0; gib.parse::<usize>()? << 30]);
    let disk = CloudDisk { data, write_time: Duration::from_micros(write_us.parse()?), delayed };
    Ok(fuser::mount(disk, mount_point, &Config::default())?)
}
