//! The members' client URLs. Members announce them in handshakes, and the leader publishes them in the log.
//!
//! A node that has restarted therefore still lists the URLs of a member that is down. Health checks depend on that,
//! because they skip a member without a URL.

use lograft_kv::{Capacity, Command, Publication, PublishedMember, Store};
use lograft_types::NodeId;

use crate::cluster_view::ClusterView;

/// The client URLs of a member; empty if they are unknown.
pub(crate) fn client_urls<'a>(view: ClusterView<'a>, store: &'a Store, id: NodeId) -> &'a [String] {
    if id == view.id() {
        return &view.config.client_urls;
    }
    let announced = view.peers.handshake_info(id).map(|announced| &announced.client_urls[..]);
    let published = store.published_members().iter().find(|member| member.id == id);
    let published = published.map(|member| &member.client_urls[..]);
    // Since its last handshake with this node, a disconnected member may have given other URLs to a leader.
    let newest = if view.is_connected(id) { announced.or(published) } else { published.or(announced) };
    newest.unwrap_or_default()
}

/// Returns the command that brings the published URLs and capacity up to date, unless they are.
pub(crate) fn publication(view: ClusterView<'_>, store: &Store, capacity: Capacity) -> Option<Command> {
    let members = view.latest().members.iter().map(|member| (member.id, client_urls(view, store, member.id)));
    let known = members.filter(|(_, urls)| !urls.is_empty());
    let published = store.published_members().iter().map(|member| (member.id, &member.client_urls[..]));
    if known.clone().eq(published) && capacity == store.capacity() {
        return None;
    }
    let members = known.map(|(id, urls)| PublishedMember { id, client_urls: urls.to_vec() }).collect();
    Some(Command::Publish(Publication { members, capacity }))
}
