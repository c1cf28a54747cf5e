//! A lock service with fencing tokens: `cargo run --example lock`.
//!
//! A lock has at most one holder at any position in the log. Each grant includes a *fencing token*
//! that is larger than all earlier tokens.
//!
//! No lock service can guarantee that a client still holds the lock when it acts: the client may
//! pause until its lease expires, then resume and write while another client holds the lock. The
//! protected storage must therefore reject any token smaller than the largest it has seen
//! (Kleppmann, "How to do distributed locking", 2016).
//!
//! Leases expire automatically. All nodes see the same cluster time ([`At::time`]), and the state
//! machine schedules its next expiry with `due`. Contenders wait in line until `is_free` returns true.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{At, Node, Time};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Locks {
    held: BTreeMap<String, Grant>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Grant {
    holder: String,
    token: u64,
    ends: Time,
}

#[sixbells::state_machine]
impl Locks {
    /// Acquires a lock for the duration of `lease`. Returns a fencing token, or the grant of the
    /// current holder.
    #[waits_for(is_free)]
    pub fn acquire(
        &mut self,
        lock: &str,
        holder: &str,
        lease: Duration,
        at: &At,
    ) -> Result<u64, Grant> {
        if let Some(grant) = self.held.get(lock).filter(|grant| grant.holder != holder) {
            return Err(grant.clone());
        }

        // A plain counter would reissue tokens after a restore from backup.
        let token = at.order();
        let grant = Grant { holder: holder.to_owned(), token, ends: at.time() + lease };
        self.held.insert(lock.to_owned(), grant);
        at.wake(lock);
        Ok(token)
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
        for (lock, _) in self.held.extract_if(.., |_, grant| grant.ends <= at.time()) {
            at.wake(lock);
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

    let first = locks.acquire("report", "ada", lease).await?;
    println!("ada requests the lock: {first:?}");
    println!("bob requests the lock: {:?}", locks.acquire("report", "bob", lease).await?);

    println!("(ada is paused, and her lease expires)");
    let second = locks.acquire("report", "bob", lease).wait(Duration::from_secs(60)).await?;
    println!("bob waits for it:      {second:?}");

    let (Ok(ada), Ok(bob)) = (first, second) else {
        anyhow::bail!("expected both lock requests to be granted");
    };
    let mut storage = Storage::default();
    println!("bob writes with token {bob}: {}", storage.write(bob, "bob's report"));
    let accepted = storage.write(ada, "ada's report");
    println!("ada resumes and writes with stale token {ada}: {accepted}");
    anyhow::ensure!(!accepted && storage.lines == ["bob's report"], "a fenced write went through");

    let released = locks.release("report", ada).await?;
    println!("ada releases with her old token: {released}");
    anyhow::ensure!(!released, "ada released bob's lock");

    node.shutdown().await;
    Ok(())
}
