//! The members of an etcd cluster: those in its latest Raft snapshot, with the later changes in its log.
//!
//! The database lists members too, but a restore by etcd 3.4 leaves those of the old cluster there.

use std::collections::BTreeMap;

use lograft_types::MAX_MEMBERS;
use prost::Message;
use serde_json::Value;

use super::state::{Member, State, decode};
use super::wal::Entry;
use super::{EtcdError, corrupt, v2};

const REMOVE: i32 = 1;
const UPDATE: i32 = 2;

#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Message)]
struct Snapshot {
    /// The tree of the v2 API, in JSON.
    #[prost(bytes = "vec", tag = "1")]
    tree: Vec<u8>,
}

#[derive(Message)]
struct Change {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    id: u64,
    #[prost(bytes = "vec", tag = "4")]
    member: Vec<u8>,
}

/// The members at a log index.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) index: u64,
    pub(super) members: BTreeMap<u64, Member>,
    /// The rest of the tree that lists the members.
    pub(super) v2_keys: v2::Keys,
}

impl Roster {
    /// Reads a `.snap` file.
    pub(super) fn decode(file: &[u8], index: u64) -> Result<Self, EtcdError> {
        let invalid = || corrupt("the latest .snap file is invalid");
        let SnapshotFile { crc, snapshot } = decode("a .snap file", file)?;
        let tree: Value = serde_json::from_slice(&decode::<Snapshot>("a .snap file", &snapshot)?.tree)
            .map_err(|_| invalid())?;
        let mut members = BTreeMap::new();
        for (id, node) in tree["Root"]["Children"]["0"]["Children"]["members"]["Children"]
            .as_object()
            .ok_or_else(invalid)?
        {
            let part =
                |name| Member::decode(node["Children"][name]["Value"].as_str().unwrap_or("{}").as_bytes());
            let id = u64::from_str_radix(id, 16).map_err(|_| invalid())?;
            let Member { name, client_urls, .. } = part("attributes")?;
            members.insert(id, Member { id, name, client_urls, ..part("raftAttributes")? });
        }
        let mut v2_keys = v2::Keys::default();
        v2_keys.add_tree(&tree["Root"]);
        if crc == crc32c::crc32c(&snapshot) { Ok(Self { index, members, v2_keys }) } else { Err(invalid()) }
    }

    /// Returns the members after `changes`. The log also has those that etcd has rejected.
    pub(super) fn after(self, changes: &[Entry], database: &State) -> Result<Vec<Member>, EtcdError> {
        let mut members = self.members;
        for entry in changes.iter().filter(|entry| entry.index > self.index) {
            if members.len() > MAX_MEMBERS {
                return Err(EtcdError::TooLarge(format!("more than {MAX_MEMBERS} members")));
            }
            let Change { kind, id, member } = decode("a member change", &entry.data)?;
            if kind == REMOVE {
                members.remove(&id);
                continue;
            }
            let new = Member { id, ..Member::decode(&member)? };
            let others = || members.values().filter(|other| other.id != id);
            let is_taken = others()
                .flat_map(|other| other.peer_urls.iter().flatten())
                .any(|url| new.peer_urls.iter().flatten().any(|new| new == url));
            // The number of learners is limited by a setting, so only the database can show that one more was accepted.
            let is_surplus = new.is_learner
                && others().any(|other| other.is_learner)
                && !database.members.contains_key(&id);
            match members.get_mut(&id) {
                _ if is_taken => {}
                Some(known) if kind == UPDATE => known.peer_urls = new.peer_urls,
                // A promotion has no URLs.
                Some(known) => known.is_learner &= new.peer_urls.is_some(),
                None if kind != UPDATE && new.peer_urls.is_some() && !is_surplus => {
                    drop(members.insert(id, new))
                }
                None => {}
            }
        }
        // Members publish their names and client URLs at every start.
        let named = |member: Member| match database.members.get(&member.id) {
            Some(Member { name, client_urls, .. }) if !name.is_empty() => {
                Member { name: name.clone(), client_urls: client_urls.clone(), ..member }
            }
            Some(_) | None => member,
        };
        Ok(members.into_values().map(named).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::assert_refused;

    #[test]
    fn malformed_changes_and_too_many_members_are_refused() {
        let after = |data: Vec<Vec<u8>>| {
            let entries: Vec<_> =
                data.into_iter().map(|data| Entry { index: 1, data, ..Entry::default() }).collect();
            Roster::default().after(&entries, &State::new(0))
        };
        let add = |id, member: &str| Change { kind: 0, id, member: member.into() }.encode_to_vec();
        assert_refused(after(vec![vec![0xff]]), "a member change");
        assert_refused(after(vec![add(1, "{")]), "a member is invalid");
        let many = (1..).take(2 * MAX_MEMBERS).map(|id| add(id, r#"{"peerURLs":[]}"#));
        assert!(matches!(after(many.collect()), Err(EtcdError::TooLarge(_))));
    }

    #[test]
    fn neither_rejected_changes_nor_leftovers_in_the_database_count() {
        let mut database = State::new(0);
        database.members.extend(
            [(1, "kept"), (9, "leftover")]
                .map(|(id, name)| (id, Member { id, name: name.into(), ..Member::default() })),
        );
        let changes = [
            (0, 1, r#"{"peerURLs":["a"]}"#),
            (0, 2, r#"{"peerURLs":["a"]}"#),
            (3, 3, r#"{"peerURLs":["c"],"isLearner":true}"#),
            (3, 4, r#"{"peerURLs":["d"],"isLearner":true}"#),
            (0, 3, r#"{"peerURLs":null,"isPromote":true}"#),
            (UPDATE, 3, r#"{"peerURLs":["a"]}"#),
            (0, 5, r#"{"peerURLs":["e"]}"#),
            (REMOVE, 5, ""),
            (UPDATE, 1, r#"{"peerURLs":["e"]}"#),
        ];
        let entries = changes.map(|(kind, id, member)| Entry {
            index: 1,
            data: Change { kind, id, member: member.into() }.encode_to_vec(),
            ..Entry::default()
        });
        let members = Roster::default().after(&entries, &database).unwrap().into_iter();
        let members = members
            .map(|member| (member.id, member.name + &member.peer_urls.unwrap().concat(), member.is_learner));
        assert_eq!(members.collect::<Vec<_>>(), [(1, "kepte".to_owned(), false), (3, "c".to_owned(), false)]);
    }
}
