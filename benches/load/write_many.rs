//! `--write-many`: measures one caller of `write_many`, to compare it with concurrent callers of
//! `write` that have the same number of commands in flight.

use sixbells::Client;
use sixbells_gauge::{Connection, Plan, Row, Sixbells, Store, Value, measure_on};

/// The encoded size of a command, apart from its value.
const COMMAND_OVERHEAD_BYTES: usize = 30;

/// The approximate size of one call. `write_many` starts each call with small batches, so a call of
/// only one full batch would mostly measure that ramp-up.
const CALL_BYTES: usize = 4 << 20;

/// A client that turns each write into one `write_many` call with `size` commands.
#[derive(Clone)]
struct BatchingClient<V: Value> {
    client: Client<V::Store>,
    size: u64,
    keys: u64,
}

impl<V: Value> Connection for BatchingClient<V> {
    async fn write(&self, batch: u64, value: Vec<u8>) -> anyhow::Result<()> {
        let keys = (0..self.size).map(|offset| (batch * self.size + offset) % self.keys);
        let commands =
            keys.map(|key| Ok(V::Store::put_command(key, V::from_bytes(value.clone())?)));
        let commands = commands.collect::<anyhow::Result<Vec<_>>>()?;
        for result in self.client.write_many(commands).await {
            result?;
        }
        Ok(())
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Connection::read(&self.client, key).await
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Connection::read_local(&self.client, key).await
    }
}

/// Measures long calls that are sent in batches of about `plan.clients` commands. In the row,
/// latencies and errors are per call, and all other figures are per command.
pub(crate) async fn measure<V: Value>(
    cluster: &mut Sixbells<V>,
    plan: &Plan,
) -> anyhow::Result<Row> {
    let command_bytes = plan.value_bytes + COMMAND_OVERHEAD_BYTES;
    let client = cluster.connect_with_batch_limit(plan.clients * command_bytes).await?;
    let size = (CALL_BYTES / command_bytes).clamp(plan.clients, 100 * plan.clients);
    let client = BatchingClient::<V> { client, size: size as u64, keys: plan.keys.count() };
    let calls = measure_on(cluster, &[client], &Plan { clients: 1, ..*plan }).await?;
    let size = size as f64;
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
