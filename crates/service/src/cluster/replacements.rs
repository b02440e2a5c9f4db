//! Reports each member that has rejoined by itself: in the log, the audit log, a metric and an event.
//!
//! Every other member reports a replacement when it learns of the commit, so the report survives a failure of the
//! leader. A restarted node continues after its recorded commit index. Only a crash just after a report can repeat it.

use lograft_node::health::cluster_events::ClusterEvent;
use lograft_types::{ConfiguredMember, LogIndex, Membership};
use tokio::sync::watch;
use tracing::warn;

use crate::Service;

impl Service {
    /// Returns a task that reports the replacements that `committed` gains after this call, until its sender is
    /// dropped.
    ///
    /// `added_index` is the entry that added this node, which does not report the past that it catches up on.
    pub fn report_replacements(
        self,
        mut committed: watch::Receiver<Membership>,
        added_index: LogIndex,
    ) -> impl Future<Output = ()> + Send {
        let mut reported = committed.borrow().index.max(added_index);
        async move {
            while committed.changed().await.is_ok() {
                let membership = committed.borrow_and_update().clone();
                for member in &membership.members {
                    if member.added_index > reported && !member.rejoin_times_ms.is_empty() {
                        self.report_replacement(member);
                    }
                }
                reported = reported.max(membership.index);
            }
        }
    }

    fn report_replacement(&self, member: &ConfiguredMember) {
        let name = &member.name;
        warn!(member = %name, new_id = %member.id, "replaced a member that lost its data directory");
        self.0.audit.replacement(member);
        self.handle().metrics().record_replacement();
        self.0
            .monitor
            .record(ClusterEvent::problem(format!("{name} lost its data directory, and was replaced")));
    }
}
