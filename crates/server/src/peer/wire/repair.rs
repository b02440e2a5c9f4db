//! Converts the messages with which members compare their states and repair each other.

use lograft_node::{Envelope, MAX_HASHES, Offer, Refusal, SnapshotInfo};
use lograft_proto::v1;
use lograft_storage::incidents::IndexedHash;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{LogIndex, Membership, MembershipError, NodeId, Term};

use super::{entry_from_wire, entry_id, entry_to_wire};

pub(in crate::peer) fn hashes_to_wire(
    envelope: Envelope,
    hashes: &[IndexedHash],
    capacity_bytes: u64,
    unproven: &[NodeId],
) -> v1::CompareHashesRequest {
    let convert = |&IndexedHash { index, hash }| v1::StateHash {
        index: index.get(),
        high: (hash >> 64) as u64,
        low: hash as u64,
    };
    v1::CompareHashesRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        incarnation: envelope.incarnation,
        hashes: hashes.iter().map(convert).collect(),
        nominal_capacity_bytes: capacity_bytes,
        unproven_members: unproven.iter().map(|member| member.get()).collect(),
    }
}

pub(in crate::peer) fn hashes_from_wire(hashes: &[v1::StateHash]) -> Vec<IndexedHash> {
    let convert = |&v1::StateHash { index, high, low }| IndexedHash {
        index: LogIndex::new(index),
        hash: u128::from(high) << 64 | u128::from(low),
    };
    hashes.iter().take(MAX_HASHES).map(convert).collect()
}

pub(in crate::peer) fn offer_to_wire(offer: Offer) -> Result<v1::FetchResponse, MembershipError> {
    Ok(v1::FetchResponse {
        entries: offer.entries.into_iter().map(entry_to_wire).collect(),
        first_term: offer.first_term.map_or(0, Term::get),
        commit_index: offer.committed.index.get(),
        commit_term: offer.committed.term.get(),
        is_leader: offer.leads,
        snapshot: offer.snapshot.map(snapshot_to_wire),
        membership: offer.membership.encode()?.into(),
        agreement: None,
    })
}

pub(in crate::peer) fn offer_from_wire(offer: v1::FetchResponse) -> Result<Offer, Refusal> {
    Ok(Offer {
        entries: offer.entries.into_iter().map(entry_from_wire).collect::<Result<_, _>>()?,
        first_term: (offer.first_term > 0).then_some(Term::new(offer.first_term)),
        committed: entry_id(offer.commit_term, offer.commit_index),
        leads: offer.is_leader,
        snapshot: offer.snapshot.map(snapshot_from_wire),
        membership: Membership::decode(&offer.membership)
            .map_err(|error| Refusal::Malformed(error.to_string()))?,
    })
}

pub(in crate::peer) fn snapshot_to_wire(info: SnapshotInfo) -> v1::OfferedSnapshot {
    let SnapshotInfo { id, last, keys, size_bytes } = info;
    v1::OfferedSnapshot {
        index: last.index.get(),
        term: last.term.get(),
        crc32c: id.crc32c,
        keys,
        size_bytes,
    }
}

pub(in crate::peer) fn snapshot_from_wire(offered: v1::OfferedSnapshot) -> SnapshotInfo {
    let v1::OfferedSnapshot { index, term, crc32c, keys, size_bytes } = offered;
    SnapshotInfo {
        id: SnapshotId { index: LogIndex::new(index), crc32c },
        last: entry_id(term, index),
        keys,
        size_bytes,
    }
}
