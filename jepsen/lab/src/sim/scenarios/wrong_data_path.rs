//! Strong-mode scenario: a platform rolls out a wrong data path to healthy replicas, and an operator
//! undoes that only after the heal interval.
//!
//! The undo discards everything on the wrong path. The real volumes must still be a majority, and
//! have the writes that were acknowledged meanwhile.

use sixbells::StateMachine;
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        client::Clients,
        cluster::Cluster,
        invariants::{
            liveness::{eventually, poll_until, wait_for_write},
            membership::wait_for_full_tolerance,
        },
        world,
    },
};

use super::volumes::HEAL_INTERVAL;

pub(crate) async fn run_scenario<S: StateMachine>(
    cluster: &Cluster<S>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<(), String> {
    // A replica that healed under a wrong wall clock may need another interval.
    eventually("a disk is still recent, although all voters respond", async || {
        cluster.active_nodes().into_iter().all(|host| !cluster.has_recent_disk(host)).then_some(())
    })
    .await?;

    let mut real_volumes = Vec::new();
    for position in (1..=cluster.initial_size()).rev() {
        world::trace("fault", position, || format!("replica {position} gets a wrong data path"));
        real_volumes.push(cluster.host_at(position));
        cluster.mount_empty(position);

        let probe = async || cluster.is_ready_on_own_volume(position).then_some(());
        if position == cluster.initial_size() {
            eventually("the first replica of a rollout has not healed", probe).await?;
        } else if poll_until(2 * HEAL_INTERVAL, "", probe).await.is_err() {
            world::reach("replicas: a wrong data path stalled a rollout");
            break;
        }
    }
    wait_for_write(cluster, suite, clients).await?;

    real_volumes.into_iter().rev().for_each(|host| cluster.remount(host));
    wait_for_full_tolerance(cluster).await?;
    wait_for_write(cluster, suite, clients).await
}
