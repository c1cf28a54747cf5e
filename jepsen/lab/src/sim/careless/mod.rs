//! A careless operator forms a cluster of three to five nodes.
//!
//! From time zero, every start draws the node's peer list, its backup, its `bootstrap` and recovery
//! settings, and its volume: the current one, an empty one or an earlier one. In some runs, all
//! hosts share one set of settings, and a backup file can be replaced at any moment. A kill or a
//! power failure can interrupt any disk operation, and clients write and read throughout. In the
//! end, the operator gives all nodes the same settings, and follows the advice of `why`. Some runs
//! then lose most of their volumes, and have to be recovered (`disaster`).
//!
//! Several clusters may form in one run, and a host may hold several node IDs. The Raft oracles
//! assume one of each, so this scenario has its own nodes (`site`) and its own checks (`ledger`).
//!
//! # Checks
//!
//! - One cluster ID has one history.
//! - An acknowledged write is never lost. A forced recovery keeps the writes that its survivor had,
//!   and a restore keeps the write in its backup, with its idempotency key.
//! - Of the backups that are present when the last founder joins an attempt, that of the lowest
//!   node ID is restored. A warning names any other.
//! - One value of `SIXBELLS_RECOVER` recovers one survivor.
//! - A fork and its original do not both keep accepting writes once they can reach each other.
//! - A node is fenced only if a related cluster exists, or did so recently.
//! - Once the settings agree again, a cluster serves, or `why` names a remedy that works. No remedy
//!   may be needed unless a volume was swapped or a recovery was forced. The remedy for a stalled
//!   restore does not form an empty cluster.
//!
//! `jepsen/README.md` lists the [exemptions](sixbells_jepsen::internal::exemptions) from these checks.

mod backups;
mod disaster;
mod journal;
mod ledger;
mod mistakes;
mod remedies;
mod settings;
mod site;

use std::{
    io,
    sync::{Arc, Mutex},
};

use sixbells_jepsen::internal::{
    SimNetwork, world,
    world::{RunStats, Settings, World},
};
use tracing::Level;

use self::{ledger::SharedLedger, mistakes::Habits, site::Site};

/// The result of one seed.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// What the operator did, and what became of it, with the times.
    pub(crate) steps: Vec<String>,
    pub(crate) violation: Option<String>,
    pub(crate) stats: RunStats,
}

/// Runs one seed. `log` receives the trace.
pub(crate) fn run(seed: u64, log: Option<Box<dyn FnMut(String)>>) -> Outcome {
    let network = SimNetwork::default();
    let ledger = SharedLedger::new(network.clone());
    let observer = Box::new({
        let ledger = ledger.clone();
        move |_, event: &_| {
            ledger.lock().observe(event);
            false
        }
    });
    let settings =
        Settings { seed, shuffle: true, observer: Some(observer), log, ..Settings::default() };

    let warnings = tracing_subscriber::fmt()
        .with_max_level(Level::WARN)
        .with_ansi(false)
        .without_time()
        .with_writer(Mutex::new(WarningLog(ledger.clone())));
    let (result, stats) = tracing::subscriber::with_default(Arc::new(warnings.finish()), || {
        World::run(settings, operate(seed, network, ledger.clone()))
    });

    let mut ledger = ledger.lock();
    if let Some((host, message)) = stats.panics.first() {
        ledger.fail(format!("a task on host {host} panicked: {message}"));
    }
    if let Err(reason) = result.map_err(|stop| stop.to_string()).flatten() {
        ledger.fail(reason);
    }
    Outcome { steps: std::mem::take(&mut ledger.steps), violation: ledger.violation.take(), stats }
}

async fn operate(seed: u64, network: SimNetwork, ledger: SharedLedger) -> Result<(), String> {
    let habits = if seed.is_multiple_of(4) { Habits::draw_hasty() } else { Habits::draw() };
    network.set_links(habits.links());
    let site = Site::new(network, ledger, habits.layout);

    let result = async {
        if habits.uses_backups() {
            let taken = site.take_backups(habits.replaces_backups).await;
            taken.map_err(|error| format!("cannot take a backup: {error}"))?;
        }
        site.spawn_clients();
        habits.make_mistakes(&site).await;
        remedies::settle(&site).await?;

        if habits.loses_majority && !site.has_failed() {
            disaster::lose_majority(&site).await;
            remedies::settle(&site).await?;
        }
        Ok(())
    };
    let result = result.await;
    site.tear_down();
    result
}

/// Passes the warnings that the nodes log to the ledger and the trace.
struct WarningLog(SharedLedger);

impl io::Write for WarningLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        world::trace("warning", 0, || text.trim().to_owned());
        self.0.lock().on_warning(world::current_host(), &text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
