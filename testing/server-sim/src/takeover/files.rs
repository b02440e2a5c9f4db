//! The files of three etcd members: a database and a log that etcd has written, continued with generated entries.

#![expect(clippy::disallowed_types, reason = "`tar` unpacks the fixture")]

use std::process::Command;

use lograft_proto::etcd::etcdserverpb::PutRequest;
use prost::Message;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/etcd-3.5.30");
/// The rest of the fixture's database is unused.
const DATABASE_BYTES: usize = 64 << 10;

pub(super) const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

pub(crate) const SNAPSHOT: &[u8] = include_bytes!("../../../../tests/fixtures/etcd-3.5.30/keys.db");
/// A lease in [`SNAPSHOT`] that has a key.
pub(crate) const RESTORED_LEASE: u64 = 7;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;

#[derive(Clone, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

#[derive(Message)]
struct Entry {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Message)]
struct Request {
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// An entry that sets a key to its own name.
#[derive(Clone, Debug)]
pub(super) struct Put {
    /// Counted from the fixture's last term.
    pub(super) term: u64,
    pub(super) key: String,
}

fn unpack(path: &str) -> Vec<u8> {
    unpack_from("members.tar.gz", path)
}

fn unpack_from(archive: &str, path: &str) -> Vec<u8> {
    let output = Command::new("tar")
        .args(["xzOf", &format!("{FIXTURES}/{archive}"), path])
        .output()
        .expect("tar runs");
    assert!(output.status.success(), "cannot unpack {path} from {archive}");
    output.stdout
}

/// The files in `member` after `etcdutl` has restored [`SNAPSHOT`] for the member `name`.
pub(crate) fn restored(name: &str) -> [(String, Vec<u8>); 3] {
    ["snap/db", "snap/0000000000000001-0000000000000003.snap", &format!("wal/{SEGMENT}")].map(|path| {
        (path.to_owned(), unpack_from("restored-members.tar.gz", &format!("{name}/member/{path}")))
    })
}

/// A database without authentication. Its values have no uppercase letters.
pub(super) fn database() -> Vec<u8> {
    unpack("n3/member/snap/db")[..DATABASE_BYTES].to_vec()
}

/// Changes the values of one letter to uppercase, which flips one bit of each.
pub(super) fn corrupt(database: &mut [u8]) {
    for at in 2..database.len() {
        // The tag and the length of `KeyValue.value`.
        if database[at - 2..at] == [0x2a, 1] {
            database[at].make_ascii_uppercase();
        }
    }
}

/// The log of the member `name`, which knows the first `committed` of `puts` to be committed.
pub(super) fn log(name: &str, puts: &[Put], committed: usize) -> Vec<u8> {
    let mut records = read_records("n3");
    assert_eq!(records[1].kind, METADATA);
    records[1] = read_records(name).swap_remove(1);
    let last = records.iter().rfind(|record| record.kind == ENTRY).expect("the log has entries");
    let last = Entry::decode(&last.data[..]).expect("the fixture is intact");

    let mut state = HardState { term: last.term, commit: last.index + committed as u64 };
    for (index, Put { term, key }) in (last.index + 1..).zip(puts) {
        state.term = last.term + term;
        let put = PutRequest { key: key.clone().into(), value: key.clone().into(), ..Default::default() };
        let entry = Entry { term: state.term, index, data: Request { put: Some(put) }.encode_to_vec() };
        records.push(Record { kind: ENTRY, crc: 0, data: entry.encode_to_vec() });
    }
    records.push(Record { kind: HARD_STATE, crc: 0, data: state.encode_to_vec() });
    encode(records)
}

fn read_records(name: &str) -> Vec<Record> {
    let segment = unpack(&format!("{name}/member/wal/{SEGMENT}"));
    let mut rest = &segment[..];
    let mut records = Vec::new();
    loop {
        let length = usize::from(u16::from_le_bytes([rest[0], rest[1]]));
        if length == 0 {
            return records;
        }
        records.push(Record::decode(&rest[8..8 + length]).expect("the fixture is intact"));
        rest = &rest[8 + length.next_multiple_of(8)..];
    }
}

fn encode(records: Vec<Record>) -> Vec<u8> {
    let mut segment = Vec::new();
    let mut crc = 0;
    for record in records {
        crc = crc32c::crc32c_append(crc, &record.data);
        let bytes = Record { crc, ..record }.encode_to_vec();
        let length = bytes.len() as u64;
        let padding = length.next_multiple_of(8) - length;
        let head = if padding == 0 { length } else { length | (0x80 | padding) << 56 };
        segment.extend(head.to_le_bytes());
        segment.extend(bytes);
        segment.resize(segment.len().next_multiple_of(8), 0);
    }
    segment
}
