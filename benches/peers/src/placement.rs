//! Decides which nodes the remote clients connect to, in the same way for every system.

use clap::ValueEnum;
use sixbells_gauge::{Plan, Row, System, measure_on};

pub(crate) const NODES: usize = 3;

/// The clients share this many connections. It divides evenly among the nodes.
const CONNECTIONS_MAX: usize = 3 * NODES;

/// Where the requests enter the cluster.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum Placement {
    Leader,
    /// Evenly over all nodes. A single client is on the leader.
    Spread,
}

impl Placement {
    /// Measures `plan` with new connections.
    pub(crate) async fn measure<S: System>(
        self,
        system: &mut S,
        plan: &Plan,
    ) -> anyhow::Result<Row> {
        let leader = system.leader().await?;
        let mut connections = Vec::new();
        for number in self.connection_numbers(leader, plan.clients) {
            connections.push(system.connect(number).await?);
        }

        let row = measure_on(system, &connections, plan).await?;
        anyhow::ensure!(
            system.leader().await? == leader,
            "the leader changed during a measurement"
        );
        Ok(row)
    }

    /// Returns the numbers for [`System::connect`], which picks node `number % NODES`.
    pub(crate) fn connection_numbers(
        self,
        leader: usize,
        clients: usize,
    ) -> impl Iterator<Item = usize> {
        self.numbers(leader).take(clients.min(CONNECTIONS_MAX))
    }

    /// Like [`connection_numbers`](Self::connection_numbers), for any number of connections.
    pub(crate) fn numbers(self, leader: usize) -> impl Iterator<Item = usize> {
        let step = match self {
            Self::Leader => NODES,
            Self::Spread => 1,
        };
        (leader..).step_by(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_start_at_the_leader() {
        let nodes = |placement: Placement, clients| {
            Vec::from_iter(placement.connection_numbers(2, clients).map(|number| number % NODES))
        };
        assert_eq!(nodes(Placement::Leader, 256), [2; 9]);
        assert_eq!(nodes(Placement::Spread, 256), [2, 0, 1].repeat(3));
        assert_eq!(nodes(Placement::Spread, 1), [2]);
    }
}
