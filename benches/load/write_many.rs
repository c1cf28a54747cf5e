//! `--write-many`: measures one caller of `write_many`, to compare it with concurrent callers of
//! `write` that have the same number of commands in flight.

use sixbells::Client;
use sixbells_gauge::{Connection, Plan, Row, Sixbells, System, Value, Values, measure_on};

/// A client that turns each write into one `write_many` call with `size` commands.
#[derive(Clone)]
struct BatchingClient<V: Value> {
    client: Client<Values<V>>,
    size: u64,
    keys: u64,
}

impl<V: Value> Connection for BatchingClient<V> {
    async fn write(&self, batch: u64, value: Vec<u8>) -> anyhow::Result<()> {
        let keys = (0..self.size).map(|offset| (batch * self.size + offset) % self.keys);
        let commands = keys.map(|key| Ok((key, V::from_bytes(value.clone())?)));
        let commands = commands.collect::<anyhow::Result<Vec<_>>>()?;
        Ok(self.client.write_many(commands).await.into_iter().collect::<Result<(), _>>()?)
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Connection::read(&self.client, key).await
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Connection::read_local(&self.client, key).await
    }
}

/// Measures calls of `plan.clients` commands each. In the row, latencies and errors are per call,
/// and all other figures are per command.
pub(crate) async fn measure<V: Value>(
    cluster: &mut Sixbells<V>,
    plan: &Plan,
) -> anyhow::Result<Row> {
    let client = cluster.connect(0).await?;
    let client = BatchingClient { client, size: plan.clients as u64, keys: plan.keys.count() };
    let calls = measure_on(cluster, &[client], &Plan { clients: 1, ..*plan }).await?;
    let size = plan.clients as f64;
    Ok(Row {
        what: "many".into(),
        clients: plan.clients,
        ops_per_second: calls.ops_per_second * size,
        cpu_us_per_op: calls.cpu_us_per_op / size,
        syncs_per_op: calls.syncs_per_op / size,
        written_per_byte: calls.written_per_byte / size,
        ..calls
    })
}
