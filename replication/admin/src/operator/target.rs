//! Chooses the cluster that a command targets.

use hovercraft_core::admin::MembersReport;
use hovercraft_core::id::{ClusterId, GroupId};
use r2p2::Address;

use super::error::OperatorError;

/// The configured group, and the cluster chosen within it. The addresses may lead to several, for
/// example if a machine from a replaced cluster boots again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    group: GroupId,
    cluster: ClusterId,
    ignored_cluster: Option<(ClusterId, Address)>,
}

impl Target {
    pub(super) const fn new(group: GroupId) -> Self {
        Self {
            group,
            cluster: ClusterId::UNKNOWN,
            ignored_cluster: None,
        }
    }

    pub(super) fn is_chosen(self) -> bool {
        self.cluster != ClusterId::UNKNOWN
    }

    pub(super) const fn ignored_cluster(self) -> Option<(ClusterId, Address)> {
        self.ignored_cluster
    }

    /// Targets `cluster`. With [`ClusterId::UNKNOWN`], the next reports decide.
    pub(super) const fn choose(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// Chooses the cluster with a leader, unless one is already chosen. Fails if there are several.
    pub(super) fn choose_among(
        &mut self,
        reports: &[(Address, MembersReport)],
    ) -> Result<(), OperatorError> {
        // Each unreplicated node is its own cluster, and any of them will do.
        let has_leader =
            |report: &MembersReport| report.leader.is_some() && !report.is_unreplicated();
        let mut candidates = reports
            .iter()
            .filter(|(_, report)| has_leader(report) && self.includes(report));
        let Some((first_address, first)) = candidates.next() else {
            return Ok(());
        };

        if let Some((other_address, other)) =
            candidates.find(|(_, other)| !other.cluster.agrees_with(first.cluster))
        {
            return Err(OperatorError::TwoClusters([
                cluster_and_leader(*first_address, first),
                cluster_and_leader(*other_address, other),
            ]));
        }
        if !self.cluster.is_complete() {
            self.cluster = first.cluster;
        }

        let other = reports
            .iter()
            .find(|(_, report)| report.group == self.group && !self.includes(report));
        if self.ignored_cluster.is_none() {
            self.ignored_cluster = other.map(|(address, report)| (report.cluster, *address));
        }
        Ok(())
    }

    pub(super) fn includes(self, report: &MembersReport) -> bool {
        report.group == self.group && report.cluster.agrees_with(self.cluster)
    }

    /// Fails if `report`, received from `address`, is from another group or cluster.
    pub(super) fn check(
        self,
        address: Address,
        report: &MembersReport,
    ) -> Result<(), OperatorError> {
        self.check_group(address, report.group)?;
        if !report.cluster.agrees_with(self.cluster) {
            return Err(OperatorError::OtherCluster {
                address,
                found: report.cluster,
                chosen: self.cluster,
            });
        }
        Ok(())
    }

    pub(super) fn check_group(self, address: Address, found: GroupId) -> Result<(), OperatorError> {
        if found != self.group {
            return Err(OperatorError::OtherGroup {
                address,
                found,
                configured: self.group,
            });
        }
        Ok(())
    }
}

fn cluster_and_leader(address: Address, report: &MembersReport) -> (ClusterId, Address) {
    let leader = report
        .leader()
        .map_or(address, |(_, leader)| leader.addresses.requests);
    (report.cluster, leader)
}

#[cfg(test)]
mod tests {
    use hovercraft_core::id::NodeId;

    use super::*;

    fn report(
        port: u16,
        group: u32,
        cluster: u64,
        leader: Option<u16>,
    ) -> (Address, MembersReport) {
        let report = MembersReport {
            group: GroupId(group),
            cluster: ClusterId(cluster),
            leader: leader.map(NodeId),
            term: 1,
            ..MembersReport::default()
        };
        (Address::new([10, 0, 0, 1], port), report)
    }

    #[test]
    fn the_cluster_with_a_leader_is_chosen_once() {
        let mut target = Target::new(GroupId(1));
        let leaderless = report(1, 1, 7, None);
        let foreign = report(2, 2, 9, Some(1));
        target
            .choose_among(&[leaderless.clone(), foreign.clone()])
            .unwrap();
        assert!(!target.is_chosen());
        assert!(matches!(
            target.check(foreign.0, &foreign.1),
            Err(OperatorError::OtherGroup { .. })
        ));

        let serving = report(3, 1, 8, Some(3));
        target.choose_among(&[leaderless, serving.clone()]).unwrap();
        assert_eq!(
            target.ignored_cluster(),
            Some((ClusterId(7), Address::new([10, 0, 0, 1], 1)))
        );

        let elected_later = report(1, 1, 7, Some(1));
        target
            .choose_among(std::slice::from_ref(&elected_later))
            .unwrap();
        assert!(target.check(serving.0, &serving.1).is_ok());
        assert!(matches!(
            target.check(elected_later.0, &elected_later.1),
            Err(OperatorError::OtherCluster { .. })
        ));
    }

    #[test]
    fn two_clusters_with_leaders_are_refused() {
        let mut target = Target::new(GroupId(1));
        let result = target.choose_among(&[
            report(1, 1, 7, Some(1)),
            report(2, 1, 7, Some(1)),
            report(3, 1, 8, Some(3)),
        ]);
        assert!(matches!(result, Err(OperatorError::TwoClusters(_))) && !target.is_chosen());
    }
}
