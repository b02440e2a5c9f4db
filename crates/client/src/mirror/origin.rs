//! Which cluster a mirror's keys come from.

use prost::Message;

use crate::v1;

/// A cluster, and then those from whose data it was restored or recovered. It is empty if unknown.
///
/// In a mirror's file, it follows the fields of a `ListResponse`, where earlier releases ignore it.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Origin {
    #[prost(message, repeated, tag = "100")]
    clusters: Vec<v1::ClusterInstance>,
}

impl Origin {
    /// Takes what a response of a watch says about its cluster.
    pub(super) fn update(&mut self, response: &v1::WatchResponse) {
        if response.restart {
            let cluster_id = response.header.as_ref().map_or(0, |header| header.cluster_id);
            self.clusters = vec![v1::ClusterInstance { cluster_id, lineage_id: 0 }];
            self.clusters.extend(&response.ancestors);
        }
        if let Some(own) = self.clusters.first_mut()
            && response.lineage_id != 0
        {
            own.lineage_id = response.lineage_id;
        }
    }

    pub(super) const fn is_unknown(&self) -> bool {
        self.clusters.is_empty()
    }

    /// Whether keys of this origin are foreign to the cluster that a mirror has `reached`. If the origin is unknown, they
    /// are only if that cluster has no keys.
    pub(super) fn is_foreign_to(&self, reached: &Self, has_keys: bool) -> bool {
        let Some((own, ancestors)) = reached.clusters.split_first() else { return false };
        if self.is_unknown() {
            return !has_keys;
        }
        // A lineage that was not recorded matches any. A running cluster lacks one only while it is new.
        let covers = |known: &v1::ClusterInstance, other: &v1::ClusterInstance| {
            known.cluster_id == other.cluster_id && [0, other.lineage_id].contains(&known.lineage_id)
        };
        !self.clusters.iter().any(|known| {
            covers(known, own)
                || ancestors.iter().any(|ancestor| covers(known, ancestor) || covers(ancestor, known))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(clusters: &[(u64, u64)]) -> Origin {
        let instance = |&(cluster_id, lineage_id)| v1::ClusterInstance { cluster_id, lineage_id };
        Origin { clusters: clusters.iter().map(instance).collect() }
    }

    #[test]
    fn clusters_are_related_if_they_share_data() {
        for (known, reached, is_foreign, why) in [
            (&[(1, 5)][..], &[(1, 5)][..], false, "the same"),
            (&[(1, 5)], &[(2, 5)], true, "another id"),
            (&[(1, 5)], &[(1, 6)], true, "started empty with the same flags"),
            (&[(1, 5)], &[(1, 0)], true, "and without a configuration yet"),
            (&[(1, 0)], &[(1, 6)], false, "seen before its first configuration"),
            (&[(1, 5)], &[(3, 7), (2, 6), (1, 5)], false, "restored twice"),
            (&[(1, 5)], &[(2, 6), (1, 0)], false, "restored from a backup without a lineage"),
            (&[(1, 5)], &[(2, 6), (1, 4)], true, "restored from another cluster"),
            (&[(2, 6), (1, 5)], &[(1, 5)], false, "back at the original"),
            (&[(2, 6), (1, 5)], &[(3, 7), (1, 5)], false, "restored again"),
        ] {
            for has_keys in [false, true] {
                assert_eq!(origin(known).is_foreign_to(&origin(reached), has_keys), is_foreign, "{why}");
            }
        }
        let unknown = |has_keys| Origin::default().is_foreign_to(&origin(&[(1, 5)]), has_keys);
        assert_eq!([unknown(false), unknown(true)], [true, false]);
    }
}
