//! Consumes revocation notices as an application would, and checks that each arrives exactly once.

use std::{collections::BTreeMap, time::Duration};

use sixbells::runtime::AsyncRuntime;
use sixbells_jepsen::internal::{
    Host, SimRuntime, client::history::typed, exemptions::Exemption,
    invariants::liveness::eventually, scenarios::Run,
};

use crate::{eventual::revocations, machine::Workbench};

/// Consumes the pending notices on `nodes`.
pub(crate) async fn collect(run: &mut Run<Workbench>, nodes: &[Host]) {
    for node in nodes {
        let request =
            run.cluster.ask_any(*node, |running| async move { running.drain_revocations().await });
        let notices = request.await.into_iter().flatten();
        run.final_state.notices.extend(notices.map(|(number, command)| ((*node, number), command)));
    }
    // Let the peers learn that the notices were consumed. If a node died before that, its last
    // notices would be delivered twice.
    SimRuntime::sleep(Duration::from_secs(1)).await;
}

/// Consumes the pending notices on every node. Call it before a disk that holds them is discarded.
pub(crate) async fn collect_all(run: &mut Run<Workbench>) {
    let nodes = run.cluster.active_nodes();
    collect(run, &nodes).await;
}

/// Collects notices until each revoked operation has one, and records which operations have. Fails
/// if one has two.
pub(super) async fn collect_remaining(run: &mut Run<Workbench>) -> Result<(), String> {
    // A node delivers the notices that it took over only after all members have contacted it.
    SimRuntime::sleep(Duration::from_secs(1)).await;
    collect_all(run).await;

    let operations = typed(&run.clients.record().entries());
    let (_, revoked) = revocations(&operations, &run.final_state.order);
    let (excused, owed): (Vec<u64>, Vec<u64>) = revoked
        .iter()
        .map(|revocation| revocation.number)
        .partition(|number| run.final_state.rolled_back.contains(number));

    // A lost message can delay a takeover by several seconds.
    let all_delivered = async || {
        let notices = &run.final_state.notices;
        if owed.iter().all(|operation| notices.values().any(|notified| notified == operation)) {
            return Some(());
        }
        collect_all(run).await;
        None
    };
    // After a timeout, the checks at the end of the run describe the operation.
    let _ = eventually("a revocation notice is missing", all_delivered).await;

    let mut first_node = BTreeMap::new();
    for ((node, _), command) in &run.final_state.notices {
        if let Some(other) = first_node.insert(*command, *node) {
            return Err(format!(
                "operation {command} produced two revocation notices, on nodes {other} and {node}"
            ));
        }
    }

    run.final_state.notified = first_node.into_keys().collect();
    for number in excused {
        if run.final_state.notified.insert(number) {
            Exemption::RolledBackNotice.record();
        }
    }
    Ok(())
}
