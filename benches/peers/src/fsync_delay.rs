//! Adds a delay to every fsync of this process and its children.
//!
//! A seccomp filter suspends each `fsync`, `fdatasync` and blocking `msync`, and notifies this
//! process, which lets the call proceed after the delay. Concurrent calls wait independently. Other
//! system calls are not interrupted, as they are under strace. `LD_PRELOAD` would miss etcd,
//! because Go makes its system calls without libc.

use std::{thread, time::Duration};

use anyhow::Context;
use libseccomp::{
    ScmpAction, ScmpFd, ScmpFilterContext, ScmpNotifReq, ScmpNotifResp, ScmpNotifRespFlags,
    ScmpSyscall,
    error::{SeccompErrno, SeccompError},
    scmp_cmp,
};
use sixbells_gauge::DelayQueue;

/// The flag that makes `msync` wait for the disk.
const MS_SYNC: u64 = 4;

/// Delays the fsyncs of all threads and of future child processes. This cannot be undone.
pub(crate) fn install(delay: Duration) -> anyhow::Result<()> {
    let notifications =
        load_filter().context("cannot delay fsyncs; this needs seccomp on Linux 5.7 or later")?;
    thread::spawn(move || {
        if let Err(error) = delay_loop(notifications, delay) {
            eprintln!("cannot resume fsyncs: {error:#}");
        }
    });
    Ok(())
}

fn load_filter() -> Result<ScmpFd, SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Allow)?;
    for name in ["fsync", "fdatasync"] {
        filter.add_rule(ScmpAction::Notify, ScmpSyscall::from_name(name)?)?;
    }
    let is_blocking = [scmp_cmp!($arg2 & MS_SYNC == MS_SYNC)];
    filter.add_rule_conditional(
        ScmpAction::Notify,
        ScmpSyscall::from_name("msync")?,
        &is_blocking,
    )?;

    // Include the threads that are already running.
    filter.set_ctl_tsync(true)?;
    filter.load()?;
    filter.get_notify_fd()
}

fn delay_loop(notifications: ScmpFd, delay: Duration) -> anyhow::Result<()> {
    let suspended = DelayQueue::new(delay, move |id| {
        let resume = ScmpNotifResp::new_continue(id, ScmpNotifRespFlags::empty());
        // This fails if the caller was killed while it waited.
        drop(resume.respond(notifications));
        Ok(())
    });

    loop {
        match ScmpNotifReq::receive(notifications) {
            Ok(call) => suspended.push(call.id)?,
            // The caller was killed or interrupted before its call was received.
            Err(error) if error.errno() == Some(SeccompErrno::ECANCELED) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
