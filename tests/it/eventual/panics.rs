//! Tests a panic in `apply` while another thread writes.

use std::{
    sync::{
        Barrier,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, StateMachine};
use tokio::runtime::Runtime;

use crate::support::{free_ports, real_time};

static PANIC_IS_NEXT: Barrier = Barrier::new(2);
static APPLIED_AFTER_PANIC: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Fragile;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Nothing,
    Panic,
    Late,
}

impl StateMachine for Fragile {
    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = ();

    #[expect(clippy::disallowed_methods, reason = "nothing shows that a thread waits for a lock")]
    fn apply(&mut self, command: Command) {
        match command {
            Command::Nothing => {}
            Command::Panic => {
                PANIC_IS_NEXT.wait();
                // Lets the other write reach the lock. The test also passes if it arrives later.
                thread::sleep(Duration::from_millis(20));
                panic!("the state machine panics as the test requested");
            }
            Command::Late => APPLIED_AFTER_PANIC.store(true, Ordering::Relaxed),
        }
    }

    fn query(&self, (): ()) {}
}

/// After the panic, the state may be half changed, and the command has a sequence number that is
/// not in the log.
#[test]
fn write_that_waits_during_a_panic_is_not_applied() {
    let runtime = Runtime::new().unwrap();
    // The waiting write races with the thread that stops the node.
    for _ in 0..20 {
        write_during_panic(&runtime);
    }
}

fn write_during_panic(runtime: &Runtime) {
    let dir = tempfile::tempdir().unwrap();
    let peers = [(1, free_ports(1).remove(0))];
    let builder = || real_time::builder::<Fragile>(1).data_dir(dir.path()).peers(peers.clone());
    let node = runtime.block_on(builder().start_eventual()).unwrap();
    let handle = node.handle();
    runtime.block_on(handle.write(Command::Nothing)).unwrap();

    let late = thread::scope(|scope| {
        scope.spawn(|| runtime.block_on(handle.write(Command::Panic)).unwrap_err());
        PANIC_IS_NEXT.wait();
        runtime.block_on(handle.write(Command::Late))
    });

    assert!(!APPLIED_AFTER_PANIC.load(Ordering::Relaxed), "{late:?}");
    assert_eq!(late.unwrap_err().code(), ErrorCode::Panicked);

    runtime.block_on(node.shutdown());
    let node = runtime.block_on(builder().start_eventual()).unwrap();
    runtime.block_on(node.handle().write(Command::Nothing)).unwrap();
    runtime.block_on(node.shutdown());
}
