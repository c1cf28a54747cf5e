//! Tests the advice for a JSON `null` in an `Option<Value>`, which no snapshot can hold.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sixbells::{Config, Table};

use crate::support::{Hosts, wait_for_why};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Device {
    field: Option<Value>,
    rows: Table<u8, Option<Value>>,
}

#[sixbells::state_machine]
impl Device {
    pub(crate) fn report(&mut self, field: Value, row: Value) {
        self.field = Some(field);
        self.rows.insert(0, Some(row));
    }
}

#[tokio::test(start_paused = true)]
async fn failed_snapshot_is_explained_and_resumes_once_the_null_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let mut hosts = Hosts::new(1, Config::default());
    hosts.use_real_disks(dir.path());
    let node = hosts.start(1).await;
    let device = DeviceHandle::from(node.handle());

    for (field, row) in [(Value::Null, 1.into()), (1.into(), Value::Null)] {
        device.report(field, row).await.unwrap();
        let error = node.snapshot().await.unwrap_err().to_string();
        assert!(error.contains("JSON's null") && !error.contains("Bincode"), "{error}");
        assert!(!error.contains("overloaded"), "{error}");
        wait_for_why(async || node.why().await, |why| why.to_string().contains("JSON's")).await;

        device.report(1.into(), 1.into()).await.unwrap();
        node.snapshot().await.unwrap();
    }
}
