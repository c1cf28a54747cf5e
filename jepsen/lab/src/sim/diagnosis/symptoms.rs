//! Checks that readiness probes, node statuses and reports reflect the injected fault.
//!
//! These checks need access to the simulated nodes. The cause and advice are checked by
//! [`DiagnosisCase::check_diagnosis`], which also works for real processes.

use sixbells::Why;
use sixbells_jepsen::internal::{Host, cluster::process::RunningNode, world};

use super::{DiagnosisCase, DiagnosisRun};

/// Text that appears in every warning that suggests forced recovery.
const RECOVERY_HINT: &str = "SIXBELLS_RECOVER";

fn require(condition: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    condition.ok_or_else(message)
}

impl DiagnosisRun {
    pub(super) fn check_symptoms(&self, why: &Why) -> Result<(), String> {
        let [node, other, ..] = self.nodes[..] else {
            return Err("there are too few nodes".into());
        };

        match self.case {
            DiagnosisCase::StuckDisk => {
                self.check_not_ready(node)?;
                let warns = self.cluster.status(node).is_some_and(|s| !s.warnings.is_empty());
                require(warns, || format!("node {node} has no warning"))
            }
            DiagnosisCase::Mute => {
                let reported = why.leader();
                let leader = self.cluster.leader();
                require(reported.is_some() && reported == leader, || {
                    format!("the leader is {leader:?}, but `why` reports {reported:?}")
                })?;
                self.check_not_ready(node)?;
                self.check_no_recovery_hint(why)
            }
            DiagnosisCase::AllMoved => self.check_no_recovery_hint(why),
            DiagnosisCase::DamagedSnapshot => {
                check_names_node(why, other)?;
                let has_snapshot = self.cluster.status(node).is_some_and(|s| s.snapshot.is_some());
                require(has_snapshot && self.is_ready(node)?, || {
                    format!("node {node} has not caught up")
                })
            }
            DiagnosisCase::DamagedRow | DiagnosisCase::DamagedPage => {
                check_names_node(why, node)?;
                require(!self.cluster.is_up(node), || format!("node {node} has not stopped"))
            }
            DiagnosisCase::NewerProgram
            | DiagnosisCase::EventualBehind
            | DiagnosisCase::EventualAhead => check_names_node(why, node),
            DiagnosisCase::DatesSetBack => self.nodes.iter().try_for_each(|node| {
                let time = self.cluster.status(*node).and_then(|status| status.time);
                require(time.is_some(), || format!("node {node} does not report the cluster time"))
            }),
            DiagnosisCase::EventualAlone => {
                let waits = self.cluster.eventual_status(node).and_then(|status| status.waits);
                let ms =
                    waits.ok_or_else(|| format!("node {node} is not waiting for any member"))?.ms;
                let uptime_ms = world::now().saturating_sub(self.injected_at).as_millis();
                require(u128::from(ms) <= uptime_ms, || {
                    format!(
                        "node {node} reports waiting for {ms} ms, but has only been up for {uptime_ms} \
                         ms"
                    )
                })
            }
            _ => Ok(()),
        }
    }

    fn is_ready(&self, node: Host) -> Result<bool, String> {
        let running = self.cluster.running(node).and_then(RunningNode::strong);
        let running = running.ok_or_else(|| format!("node {node} is not running"))?;
        Ok(world::on(node, move || running.ready().is_ok()))
    }

    fn check_not_ready(&self, node: Host) -> Result<(), String> {
        require(!self.is_ready(node)?, || format!("node {node} wrongly reports that it is ready"))
    }

    fn check_no_recovery_hint(&self, why: &Why) -> Result<(), String> {
        if let Some(report) = why.reports.iter().find(|report| report.recovery.is_some()) {
            return Err(format!("node {} wrongly suggests forced recovery", report.status.id));
        }
        let statuses = self.nodes.iter().filter_map(|node| self.cluster.status(*node));
        let hint =
            statuses.flat_map(|status| status.warnings).find(|text| text.contains(RECOVERY_HINT));
        hint.map_or(Ok(()), |text| {
            Err(format!("a warning wrongly suggests forced recovery: {text}"))
        })
    }
}

/// Checks that the first finding mentions `node` in its summary or evidence.
fn check_names_node(why: &Why, node: Host) -> Result<(), String> {
    let first = why.findings.first().ok_or("`why` reported no problem")?;
    let text = format!("{} ({})", first.summary, first.evidence.join("; "));
    require(text.to_lowercase().contains(&format!("node {node} ")), || {
        format!("node {node} is not named in: {text}")
    })
}
