//! Checks the list of past changes that each node serves against the model.

use lograft_client::{RawClient, v1};

use super::model::History;
use crate::cluster::Cluster;
use crate::{Violation, require, sleep_ms};

/// Reads all retained changes of the shared keys, oldest first, and the revision up to which changes were compacted.
async fn read_changes(client: RawClient) -> (Vec<v1::Change>, u64) {
    let mut request = v1::ChangesRequest { prefix: "k/".to_owned(), limit: 50, ..Default::default() };
    let mut changes = Vec::new();
    loop {
        let Ok(page) = client.changes_page(&mut request).await else {
            sleep_ms(100).await;
            continue;
        };
        changes.extend(page.changes);
        if page.next_page_token.is_empty() {
            changes.reverse();
            return (changes, page.compacted_through);
        }
    }
}

/// Checks that every node lists the same changes as the model, in order and with times that never decrease. No client
/// may be writing.
pub(super) fn verify(cluster: &mut Cluster, history: &History) -> Result<(), Violation> {
    for node in cluster.all() {
        let name = cluster.nodes[node].name.clone();
        let (changes, compacted_through) =
            cluster.wait("the changes are listed", read_changes(cluster.client(&[node])))?;
        require!(history.is_limited || compacted_through == 0, "{name} has evicted changes needlessly");
        let times_ms: Vec<_> = changes.iter().map(|change| change.time_ms).collect();
        require!(times_ms.is_sorted() && !times_ms.contains(&0), "{name} lists changes at {times_ms:?}");
        let found = changes.into_iter().map(|change| {
            let before = change.before.map(|before| before.mod_revision);
            (change.revision, change.key, change.after.is_some(), before)
        });
        let events = history.events(&("k/".to_owned().."k0".to_owned()), 0, u64::MAX);
        let expected = events.into_iter().map(|event| {
            let is_set = event.r#type() == v1::event::Type::Set;
            let kv = event.kv.expect("each event has a key");
            (kv.mod_revision, kv.key, is_set, event.prev_kv.map(|prev| prev.mod_revision))
        });
        let found: Vec<_> = found.collect();
        let mut expected: Vec<_> = expected.collect();
        // The archive retains only some of the compacted changes.
        expected.retain(|change| change.0 > compacted_through || found.contains(change));
        require!(found == expected, "{name} lists the changes {found:?}, expected {expected:?}");
    }
    Ok(())
}
