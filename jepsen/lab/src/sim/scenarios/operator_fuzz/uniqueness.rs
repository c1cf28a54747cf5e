//! Checks that restores and forced recoveries never reuse change feed positions or fencing tokens.
//!
//! [`UniquenessChecker`] records the origin of each cluster and the values observed in it. A
//! restored or recovered cluster must not repeat or fall behind the values of an earlier one. A
//! cluster bootstrapped on empty disks is exempt, because it is documented to start at zero.

use std::ops::RangeInclusive;

use sixbells_jepsen::internal::exemptions::Exemption;

/// Identifies a cluster within a scenario. Clusters are numbered from 0 in creation order.
pub(super) type ClusterIndex = usize;

/// How a cluster was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterOrigin {
    /// Bootstrapped on empty disks.
    Empty,
    /// Restored from a backup of the given cluster.
    Backup(ClusterIndex),
    /// Force-recovered from a member of the given cluster.
    Recovery(ClusterIndex),
}

/// A cluster's origin, its range of observed positions, and its latest fencing token.
#[derive(Debug)]
struct ClusterRecord {
    origin: ClusterOrigin,
    positions: Option<RangeInclusive<u64>>,
    token: u64,
}

/// The lineage and observed values of all clusters, indexed by [`ClusterIndex`].
#[derive(Debug, Default)]
pub(super) struct UniquenessChecker(Vec<ClusterRecord>);

impl UniquenessChecker {
    pub(super) fn add_cluster(&mut self, origin: ClusterOrigin) -> ClusterIndex {
        self.0.push(ClusterRecord { origin, positions: None, token: 0 });
        self.0.len() - 1
    }

    /// Returns whether two clusters descend from the same cluster through forced recoveries only,
    /// which makes them sides of a split brain.
    pub(super) fn share_recovery_root(&self, one: ClusterIndex, other: ClusterIndex) -> bool {
        self.recovery_root(one) == self.recovery_root(other)
    }

    fn recovery_root(&self, cluster: ClusterIndex) -> ClusterIndex {
        match self.0[cluster].origin {
            ClusterOrigin::Recovery(parent) => self.recovery_root(parent),
            ClusterOrigin::Empty | ClusterOrigin::Backup(_) => cluster,
        }
    }

    /// Returns the number of restores and forced recoveries in a cluster's lineage.
    pub(super) fn generation(&self, cluster: ClusterIndex) -> u32 {
        match self.0[cluster].origin {
            ClusterOrigin::Empty => 0,
            ClusterOrigin::Backup(from) | ClusterOrigin::Recovery(from) => {
                self.generation(from) + 1
            }
        }
    }

    /// Records a position and a fencing token of the newest cluster, and checks them.
    ///
    /// # Errors
    /// Fails if the positions overlap those of an earlier cluster. With [`Clocks::Steady`],
    /// positions and tokens must also exceed those of every earlier cluster whose lineage is no
    /// longer than this one's.
    pub(super) fn record(
        &mut self,
        cluster: ClusterIndex,
        position: u64,
        token: u64,
        clocks: Clocks,
    ) -> Result<(), String> {
        let record = &mut self.0[cluster];
        let first = record.positions.as_ref().map_or(position, |seen| *seen.start());
        record.positions = Some(first..=position);
        record.token = token;

        let generation = self.generation(cluster);
        if generation == 0 {
            if cluster > 0 {
                Exemption::NewClusterPositions.record_once();
            }
            return Ok(());
        }

        for (earlier, record) in self.0.iter().enumerate().take(cluster) {
            let Some(seen) = &record.positions else { continue };
            let must_increase = clocks == Clocks::Steady && self.generation(earlier) <= generation;
            if !must_increase && (first <= *seen.end() || token <= record.token) {
                Exemption::LowerToken.record_once();
            }
            if first <= *seen.end() && (must_increase || position >= *seen.start()) {
                return Err(format!(
                    "cluster {cluster} used positions {first} to {position}, but the earlier \
                     cluster {earlier} had already used {seen:?}"
                ));
            }
            if must_increase && token <= record.token {
                return Err(format!(
                    "cluster {cluster} issued fencing token {token}, but the earlier cluster \
                     {earlier} had already issued {}",
                    record.token
                ));
            }
        }
        Ok(())
    }
}

/// Whether the plan makes any clock drift or jump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Clocks {
    Steady,
    Faulty,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_reused_positions_and_stale_tokens() {
        let second_restore = |position, token, clocks| {
            let mut checker = UniquenessChecker::default();
            let first = checker.add_cluster(ClusterOrigin::Empty);
            let restored = checker.add_cluster(ClusterOrigin::Backup(first));
            checker
                .record(restored, 100, 7, Clocks::Steady)
                .and(checker.record(restored, 120, 8, Clocks::Steady))
                .unwrap();
            let again = checker.add_cluster(ClusterOrigin::Backup(first));
            checker.record(again, position, token, clocks)
        };
        assert_eq!(second_restore(121, 9, Clocks::Steady), Ok(()));
        assert!(second_restore(110, 9, Clocks::Faulty).unwrap_err().contains("positions"));
        assert!(second_restore(50, 9, Clocks::Steady).unwrap_err().contains("positions"));
        assert_eq!(second_restore(50, 1, Clocks::Faulty), Ok(()));
        assert!(second_restore(121, 8, Clocks::Steady).unwrap_err().contains("token"));
    }

    #[test]
    fn only_forced_recovery_creates_split_brain() {
        let mut checker = UniquenessChecker::default();
        let first = checker.add_cluster(ClusterOrigin::Empty);
        let recovered = checker.add_cluster(ClusterOrigin::Recovery(first));
        let again = checker.add_cluster(ClusterOrigin::Recovery(recovered));
        let restored = checker.add_cluster(ClusterOrigin::Backup(first));
        assert!(
            checker.share_recovery_root(first, again)
                && !checker.share_recovery_root(first, restored)
        );
    }
}
