//! A lock service with fencing tokens: `cargo run --example lock`.
//!
//! A lock has at most one holder at any position in the log. Each grant includes a *fencing token*
//! that is larger than all earlier tokens.
//!
//! No lock service can guarantee that a client still holds the lock when it acts: the client may
//! pause until its lease expires, then resume and write while another client holds the lock. The
//! protected storage must therefore reject any token smaller than the largest it has seen, in
//! reads as well as writes (Kleppmann, "How to do distributed locking", 2016).
//!
//! Leases expire automatically. All nodes see the same cluster time ([`At::time`]), and the state
//! machine schedules its next expiry with `due`. A holder keeps its lock with `renew`, and
//! contenders wait in line until `is_free` returns true.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{At, Error, Node, Time};

/// A `tick` that runs later than this after its deadline indicates an outage.
const TICK_DELAY_MAX: Duration = Duration::from_millis(500);

/// The time that holders get after an outage, to reconnect and renew their leases.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A restore or a forced recovery makes [`At::order`] jump by more than this.
const RESTORE_JUMP: u64 = 4_000_000_000_000;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Locks {
    held: BTreeMap<String, Grant>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Grant {
    holder: String,
    token: u64,
    ends: Time,
    /// The [`At::order`] of the grant, or of its latest renewal.
    renewed: u64,
}

#[sixbells::state_machine]
impl Locks {
    /// Acquires a lock for the duration of `lease`. Returns a fencing token, or the grant of the
    /// current holder.
    ///
    /// The holder itself is refused too. If it could renew by acquiring, it would not notice that
    /// its lease had expired, and that someone else had held the lock in between.
    #[waits_for(is_free)]
    pub fn acquire(
        &mut self,
        lock: &str,
        holder: &str,
        lease: Duration,
        at: &At,
    ) -> Result<u64, Grant> {
        if let Some(grant) = self.held.get(lock) {
            return Err(grant.clone());
        }

        // A plain counter would reissue tokens after a restore from backup.
        let token = at.order();
        let (holder, ends) = (holder.to_owned(), at.time() + lease);
        self.held.insert(lock.to_owned(), Grant { holder, token, ends, renewed: token });
        at.wake(lock);
        Ok(token)
    }

    /// Restarts the lease, and keeps the token. Returns `false` if the lock was lost. The caller
    /// must then abandon its work, because what it has read under the lock may be outdated.
    pub fn renew(&mut self, lock: &str, token: u64, lease: Duration, at: &At) -> bool {
        let Some(grant) = self.held.get_mut(lock) else { return false };
        // A restore can bring back a lease that had ended, and forget who held the lock after it.
        let is_restored = at.order().saturating_sub(grant.renewed) > RESTORE_JUMP;
        if grant.token != token || is_restored {
            return false;
        }

        // A delayed renewal must not shorten the lease that a later one has promised.
        grant.ends = grant.ends.max(at.time() + lease);
        grant.renewed = at.order();
        at.wake(lock);
        true
    }

    /// Releases a lock. Returns `false` if the token is stale.
    pub fn release(&mut self, lock: &str, token: u64, at: &At) -> bool {
        let is_current = self.held.get(lock).is_some_and(|grant| grant.token == token);
        if is_current {
            self.held.remove(lock);
            at.wake(lock);
        }
        is_current
    }

    pub fn is_free(&self, lock: &str) -> bool {
        !self.held.contains_key(lock)
    }

    pub fn grant(&self, lock: &str) -> Option<Grant> {
        self.held.get(lock).cloned()
    }

    fn due(&self) -> Option<Time> {
        self.held.values().map(|grant| grant.ends).min()
    }

    fn tick(&mut self, at: &At) {
        // Nobody can renew without a quorum, so an outage would expire the leases of live holders.
        if self.due().is_some_and(|due| at.time() - due > TICK_DELAY_MAX) {
            for (lock, grant) in &mut self.held {
                grant.ends = grant.ends.max(at.time() + GRACE_PERIOD);
                at.wake(lock);
            }
        }

        for (lock, _) in self.held.extract_if(.., |_, grant| grant.ends <= at.time()) {
            at.wake(lock);
        }
    }
}

/// Waits for a lock and acquires it. Returns the fencing token.
async fn acquire(
    locks: &LocksHandle,
    lock: &str,
    holder: &str,
    lease: Duration,
) -> Result<u64, Error> {
    loop {
        let turn = locks.acquire(lock, holder, lease).turn().await?;
        if let Ok(token) = turn.send().await? {
            return Ok(token);
        }
    }
}

/// The resource that the lock protects. It rejects writes with a stale fencing token.
#[derive(Default)]
struct Storage {
    highest_token: u64,
    lines: Vec<String>,
}

impl Storage {
    fn write(&mut self, token: u64, line: &str) -> bool {
        if token < self.highest_token {
            return false;
        }
        self.highest_token = token;
        self.lines.push(line.to_owned());
        true
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::<Locks>::in_memory().await?;
    let locks = LocksHandle::from(node.handle());
    let lease = Duration::from_secs(1);

    let ada = acquire(&locks, "report", "ada", lease).await?;
    println!("ada acquires the lock: token {ada}");
    println!("ada renews her lease:  {}", locks.renew("report", ada, lease).await?);
    println!("bob requests the lock: {:?}", locks.acquire("report", "bob", lease).await?);

    println!("(ada is paused, and her lease expires)");
    let bob = acquire(&locks, "report", "bob", lease).await?;
    println!("bob waits for it:      token {bob}");

    let mut storage = Storage::default();
    println!("bob writes with token {bob}: {}", storage.write(bob, "bob's report"));
    let accepted = storage.write(ada, "ada's report");
    println!("ada resumes and writes with stale token {ada}: {accepted}");
    anyhow::ensure!(!accepted && storage.lines == ["bob's report"], "a fenced write went through");

    let renewed = locks.renew("report", ada, lease).await?;
    println!("ada renews with her old token: {renewed}");
    anyhow::ensure!(!renewed, "ada renewed bob's lock");

    let released = locks.release("report", ada).await?;
    println!("ada releases with her old token: {released}");
    anyhow::ensure!(!released, "ada released bob's lock");

    node.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use sixbells::MemoryCluster;

    use super::*;

    const LEASE: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_holder_cannot_renew_by_acquiring() -> anyhow::Result<()> {
        let node = Node::<Locks>::in_memory().await?;
        let locks = LocksHandle::from(node.handle());
        acquire(&locks, "report", "ada", LEASE).await?;
        assert!(locks.acquire("report", "ada", LEASE).await?.is_err());
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_fails_once_someone_else_has_held_the_lock() -> anyhow::Result<()> {
        let node = Node::<Locks>::in_memory().await?;
        let locks = LocksHandle::from(node.handle());
        let ada = acquire(&locks, "report", "ada", LEASE).await?;

        let bob = acquire(&locks, "report", "bob", LEASE).await?;
        assert!(!locks.renew("report", ada, LEASE).await?);
        assert!(locks.release("report", bob).await?);
        assert!(!locks.renew("report", ada, LEASE).await?);
        Ok(())
    }

    #[test]
    fn a_renewal_extends_the_lease_and_keeps_the_token() {
        let start = At::default().and_order(7);
        let mut locks = Locks::default();
        let token = locks.acquire("report", "ada", LEASE, &start).unwrap();

        let later = At::with_time(start.time() + LEASE / 2).and_order(8);
        assert!(locks.renew("report", token, LEASE, &later));
        let renewed = Grant { holder: "ada".into(), token, ends: later.time() + LEASE, renewed: 8 };
        assert_eq!(locks.grant("report"), Some(renewed));
        assert!(locks.renew("report", token, Duration::ZERO, &later));
        assert_eq!(locks.due(), Some(later.time() + LEASE));

        locks.tick(&At::with_time(later.time() + LEASE));
        assert!(locks.is_free("report"), "a punctual tick grants no grace period");
    }

    #[tokio::test]
    async fn a_restore_does_not_revive_a_lease() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let backup = dir.path().join("backup");
        let builder = Node::<Locks>::builder(1).peers([(1, "127.0.0.1:0")]);
        let node = builder.clone().data_dir(dir.path().join("old")).start().await?;
        let locks = LocksHandle::from(node.handle());
        let ada = acquire(&locks, "report", "ada", LEASE).await?;
        node.backup(&backup).await?;

        assert!(locks.release("report", ada).await?);
        acquire(&locks, "report", "bob", LEASE).await?;
        node.shutdown().await;

        let node = builder.data_dir(dir.path().join("new")).restore(backup).start().await?;
        assert!(!LocksHandle::from(node.handle()).renew("report", ada, LEASE).await?);
        node.shutdown().await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn only_live_holders_keep_their_locks_after_a_loss_of_quorum() -> anyhow::Result<()> {
        let cluster = MemoryCluster::<Locks>::start().await?;
        let locks = LocksHandle::from(cluster.client());
        let live = acquire(&locks, "report", "ada", LEASE).await?;
        acquire(&locks, "invoice", "bob", LEASE).await?;

        (1..=3).for_each(|node| cluster.isolate(node));
        tokio::time::sleep(LEASE * 2).await;
        cluster.heal();
        cluster.leader().await?;

        assert!(locks.renew("report", live, LEASE).await?);
        tokio::time::timeout(GRACE_PERIOD * 2, acquire(&locks, "invoice", "cy", LEASE)).await??;
        Ok(())
    }
}
