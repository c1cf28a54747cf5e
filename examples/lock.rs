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
//! machine schedules its next expiry with [`StateMachine::due`].

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{At, Node, StateMachine, Time};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Locks {
    held: BTreeMap<String, Grant>,
    last_token: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Grant {
    holder: String,
    token: u64,
    ends: Time,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    /// Acquires a lock for the duration of `lease`.
    Acquire { lock: String, holder: String, lease: Duration },
    /// Releases a lock. Has no effect if the token is stale.
    Release { lock: String, token: u64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Response {
    Granted { token: u64 },
    HeldBy(Grant),
    Released(bool),
}

impl StateMachine for Locks {
    type Command = Command;
    type Response = Response;
    type Query = String;
    type Answer = Option<Grant>;

    fn apply(&mut self, command: Command) -> Response {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, command: Command, at: &At) -> Response {
        match command {
            Command::Acquire { lock, holder, lease } => {
                if let Some(grant) = self.held.get(&lock).filter(|grant| grant.holder != holder) {
                    return Response::HeldBy(grant.clone());
                }

                // A plain counter would reissue tokens after a restore from backup.
                self.last_token = at.order().max(self.last_token + 1);
                let grant = Grant { holder, token: self.last_token, ends: at.time() + lease };
                self.held.insert(lock, grant);
                Response::Granted { token: self.last_token }
            }
            Command::Release { lock, token } => {
                let current = self.held.get(&lock).is_some_and(|grant| grant.token == token);
                if current {
                    self.held.remove(&lock);
                }
                Response::Released(current)
            }
        }
    }

    fn due(&self) -> Option<Time> {
        self.held.values().map(|grant| grant.ends).min()
    }

    fn tick(&mut self, at: &At) {
        self.held.retain(|_, grant| grant.ends > at.time());
    }

    fn query(&self, lock: String) -> Option<Grant> {
        self.held.get(&lock).cloned()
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
    let locks = node.handle();
    let lease = Duration::from_secs(1);
    let acquire =
        |holder: &str| Command::Acquire { lock: "report".into(), holder: holder.into(), lease };

    let first = locks.write(acquire("ada")).await?;
    println!("ada requests the lock: {first:?}");
    println!("bob requests the lock: {:?}", locks.write(acquire("bob")).await?);

    println!("(ada is paused, and her lease expires)");
    let second = loop {
        match locks.write(acquire("bob")).await? {
            Response::HeldBy(_) => {}
            granted => break granted,
        }
    };
    println!("bob retries:           {second:?}");

    let (Response::Granted { token: ada }, Response::Granted { token: bob }) = (first, second)
    else {
        anyhow::bail!("expected both lock requests to be granted");
    };
    let mut storage = Storage::default();
    println!("bob writes with token {bob}: {}", storage.write(bob, "bob's report"));
    let accepted = storage.write(ada, "ada's report");
    println!("ada resumes and writes with stale token {ada}: {accepted}");
    anyhow::ensure!(!accepted && storage.lines == ["bob's report"], "a fenced write went through");

    let released = locks.write(Command::Release { lock: "report".into(), token: ada }).await?;
    println!("ada releases with her old token: {released:?}");
    anyhow::ensure!(released == Response::Released(false), "ada released bob's lock");

    node.shutdown().await;
    Ok(())
}
