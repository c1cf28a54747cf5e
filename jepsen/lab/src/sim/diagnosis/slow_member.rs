//! Diagnosis cases in which one member has a low-bandwidth link, or a slow or blocked `apply`.

use std::time::Duration;

use sixbells::Mode;
use sixbells_jepsen::internal::{
    client::{Clients, history::Record},
    cluster::Cluster,
    plan::Plan,
    world,
    world::{Settings, World},
};

use super::{CaseResult, DiagnosisCase, DiagnosisRun, DiagnosisVerdict, fault_free_plan};
use crate::sim::scenarios::slow_member::{SlowMember, SlowMemberRun, tune};

/// Slows one member down, checks the diagnosis, and applies the runbook's remedy.
pub(crate) fn run_and_check(seed: u64, scenario: SlowMember) -> Result<DiagnosisVerdict, String> {
    let mut plan = fault_free_plan(seed, Mode::Strong);
    tune(&mut plan);
    let settings = Settings { seed, shuffle: plan.shuffle, ..Settings::default() };
    let (verdict, _) = World::run(settings, run(plan, scenario));
    verdict.map_err(|stop| stop.to_string())?
}

async fn run(plan: Plan, scenario: SlowMember) -> Result<DiagnosisVerdict, String> {
    let cluster = Cluster::new(&plan, None);
    world::spawn_on(world::HARNESS, cluster.clone().supervise());
    let mut clients = Clients::new(cluster.clone(), Record::default(), plan.mode);
    let mut slow = SlowMemberRun::start(&cluster, &mut clients, scenario).await?;
    slow.check_majority_serves().await?;
    let symptoms = slow.check_health_reports().await;
    let why = slow.why().await?;
    let diagnosed = slow.check_diagnosis(&why).and(symptoms);

    if scenario == SlowMember::BlockedLeader {
        // The remedy is a restart, which the supervisor completes.
        cluster.kill(slow.slow_node, world::now());
    }
    slow.heal();
    let healed = DiagnosisRun {
        case: DiagnosisCase::Healthy,
        plan,
        nodes: cluster.active_nodes(),
        cluster: cluster.clone(),
        injected_at: Duration::ZERO,
    };
    let mended = healed.wait_until_healthy().await;
    Ok(DiagnosisVerdict { result: CaseResult { why, mended }, diagnosed })
}
