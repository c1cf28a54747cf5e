//! Runs the faults of an [`ExtendedCase`] against job queues with [`Waiters`].

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::extended_case::ExtendedCase;
use crate::{
    machine::jobs::Jobs,
    sim::{
        Host, Replica,
        client::Clients,
        cluster::{Cluster, upgrade::OldVersion},
        run::{
            RunResult,
            phases::{ExtraSteps, wait_for_replicas},
            run_inspected,
        },
        workload::waiters::Waiters,
    },
};

struct Steps<'a> {
    case: &'a ExtendedCase,
    waiters: Waiters,
}

pub(super) fn run(case: &ExtendedCase, log: Option<Box<dyn FnMut(String)>>) -> RunResult {
    let plan = &case.base.plan;
    // An upgrade restarts the nodes on the same state machine.
    let old_version = plan.needs_old_version().then(OldVersion::release::<Jobs>);
    let steps = Steps { case, waiters: Waiters::default() };
    run_inspected(old_version, Some(&steps), plan, &Jobs::suite(), None, log, &|_, _| {})
}

impl ExtraSteps<Jobs> for Steps<'_> {
    fn configure(&self, cluster: &Cluster<Jobs>) {
        self.case.configure_nodes(cluster);
    }

    fn after_setup<'a>(
        &'a self,
        cluster: &'a Arc<Cluster<Jobs>>,
        clients: &'a mut Clients<Jobs>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.case.start_membership_changes(cluster).await?;
            self.case.start_panics_and_slowdowns(cluster);
            self.waiters.spawn(cluster, clients, &self.case.base.plan);
            Ok(())
        })
    }

    fn client_hosts(&self) -> Vec<Host> {
        self.waiters.hosts().into()
    }

    fn after_healing<'a>(
        &'a self,
        cluster: &'a Arc<Cluster<Jobs>>,
        clients: &'a mut Clients<Jobs>,
        replicas: &'a mut Vec<Replica>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.waiters.check(cluster, clients).await?;
            *replicas = wait_for_replicas(cluster).await?;
            self.case.roll_out_wrong_path(cluster, &Jobs::suite(), clients, replicas).await
        })
    }
}
