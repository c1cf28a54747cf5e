//! Tests builds that change a field's default, or whose old commands fill a new field.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{Config, StartError, StateMachine};

use crate::support::{Hosts, with_retries};

macro_rules! builds {
    ($($name:ident { $($field:tt)* } { $($value:tt)* } $may_lose:expr;)*) => {$(
        mod $name {
            use super::*;

            #[derive(Clone, Serialize, Deserialize)]
            struct Job { done: bool, $($field)* }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Jobs { jobs: BTreeMap<u8, Job> }

            #[sixbells::state_machine]
            impl Jobs {
                const MAY_LOSE: &[&str] = &$may_lose;

                pub fn add(&mut self, id: u8) {
                    self.jobs.insert(id, Job { done: false, $($value)* });
                }
            }
        }
    )*};
}

builds! {
    plain {} {} [];
    retrying { #[serde(default = "three")] retries: u8 } { retries: 3 } [];
    unguarded { #[serde(default = "three")] retries: u8 } { retries: 1 } [];
    changed { #[serde(default)] retries: u8 } { retries: 3 } [];
    declared { #[serde(default)] retries: u8 } { retries: 3 } ["Job.retries"];
}

fn three() -> u8 {
    3
}

async fn try_run<S: StateMachine>(hosts: &mut Hosts) -> Result<(), StartError> {
    let node = hosts.try_start::<S>(1).await?;
    with_retries(async || node.read_with(|_| ()).await).await;
    node.shutdown().await;
    Ok(())
}

async fn with_logged_job() -> Hosts {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<plain::Jobs>(1).await;
    with_retries(async || plain::JobsHandle::from(node.handle()).add(1).await).await;
    node.shutdown().await;
    hosts
}

#[tokio::test(start_paused = true)]
async fn old_command_must_leave_a_new_field_at_its_default() {
    let mut hosts = with_logged_job().await;

    let error = try_run::<unguarded::Jobs>(&mut hosts).await.unwrap_err();
    assert!(
        matches!(&error, StartError::ReplayDiffers { field, .. } if field == "Job.retries"),
        "{error}"
    );
    try_run::<retrying::Jobs>(&mut hosts).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn changed_default_is_refused_unless_it_is_declared() {
    let mut hosts = with_logged_job().await;
    try_run::<retrying::Jobs>(&mut hosts).await.unwrap();

    for _ in 0..2 {
        let error = try_run::<changed::Jobs>(&mut hosts).await.unwrap_err().to_string();
        assert!(error.contains("the default of `Job.retries` has changed"), "{error}");
    }
    try_run::<declared::Jobs>(&mut hosts).await.unwrap();
}
