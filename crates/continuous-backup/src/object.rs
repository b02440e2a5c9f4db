//! The names and the contents of objects. Both must stay readable by every later version.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use lograft_kv::Store;
use lograft_runtime::tasks::blocking;
use lograft_types::{ClusterId, Entry, EntryId, EntryKind, LogIndex, MAX_COUNTER, Revision, Term};
use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::Error;
use crate::bucket::{Bucket, Listed};
use crate::keys::{KeyIds, Keys};
use crate::link::Link;

const FORMAT: u32 = 1;

/// An object ends once its contents have this size, or earlier on a node with little memory.
pub(crate) const OBJECT_BYTES: usize = 4 << 20;
/// More than the largest entry.
const MAX_OBJECT_BYTES: u64 = 1 << 30;

pub(crate) const CHUNKS: &str = "log";
pub(crate) const MANIFESTS: &str = "snapshots";
pub(crate) const PARTS: &str = "parts";
pub(crate) const CHECKS: &str = "checks";

/// A state in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The index of its last entry.
    pub index: LogIndex,
    /// Its revision. For a chunk that was cut from a backlog, this is a lower bound.
    pub revision: Revision,
    /// The leader's time at its last entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (revision {})", format_time(self.time_ms), self.revision)
    }
}

/// Formats a time in RFC 3339, with milliseconds.
pub fn format_time(time_ms: u64) -> String {
    /// The end of the year 9999.
    const LAST_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms.min(LAST_MS))).to_string()
}

/// What an object holds. Its name has all of this, so that a listing shows what can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Label {
    /// The entries after an index.
    Chunk { end: Point, after: LogIndex },
    /// Completes a snapshot. `restart_after` records a gap: the entries after that index could not be uploaded.
    Manifest { at: Point, upload: u64, parts: u64, restart_after: Option<LogIndex> },
    /// Lines of a snapshot. `upload` is a random number that tells two uploads of one snapshot apart.
    Part { index: LogIndex, upload: u64, number: u64 },
    /// Records that the state at an index was found to be restorable. With the index 0, it only asks the target for its date.
    Check { index: LogIndex, time_ms: u64 },
}

impl Label {
    pub(crate) fn point(self) -> Point {
        match self {
            Self::Chunk { end: point, .. } | Self::Manifest { at: point, .. } => point,
            Self::Part { index, .. } => Point { index, ..Point::default() },
            Self::Check { index, time_ms } => Point { index, time_ms, ..Point::default() },
        }
    }

    /// The upload of a snapshot that the object belongs to.
    pub(crate) const fn upload(self) -> Option<u64> {
        match self {
            Self::Manifest { upload, .. } | Self::Part { upload, .. } => Some(upload),
            Self::Chunk { .. } | Self::Check { .. } => None,
        }
    }

    /// Parses a path within a series. Also returns the checksum, and whatever follows the name.
    fn parse(path: &str) -> Option<(Self, u64, &str)> {
        let (stem, rest) = path.split_once(".lz4")?;
        let (text, checksum) = stem.rsplit_once('-').filter(|(_, checksum)| checksum.len() == 16)?;
        let (dir, numbers) = text.split_once('/')?;
        let numbers: Vec<u64> = numbers
            .split('-')
            .map(|number| number.parse().ok().filter(|number| *number < MAX_COUNTER))
            .collect::<Option<_>>()?;
        let index = LogIndex::new(numbers[0]);
        let point = |revision, time_ms| Point { index, revision: Revision::new(revision), time_ms };
        let label = match (dir, &numbers[1..]) {
            (CHUNKS, &[revision, time_ms, after]) if after < index.get() => {
                Self::Chunk { end: point(revision, time_ms), after: LogIndex::new(after) }
            }
            (MANIFESTS, &[revision, time_ms, upload, parts, restart]) => Self::Manifest {
                at: point(revision, time_ms),
                upload,
                parts,
                restart_after: (restart > 0).then_some(LogIndex::new(restart)),
            },
            (PARTS, &[upload, number]) => Self::Part { index, upload, number },
            (CHECKS, &[time_ms]) => Self::Check { index, time_ms },
            _ => return None,
        };
        (label.to_string() == text).then_some((label, u64::from_str_radix(checksum, 16).ok()?, rest))
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Point { index, revision, time_ms } = self.point();
        let index = sort_key(index);
        match *self {
            Self::Chunk { after, .. } => write!(f, "{CHUNKS}/{index}-{revision}-{time_ms}-{after}"),
            Self::Manifest { upload, parts, restart_after, .. } => write!(
                f,
                "{MANIFESTS}/{index}-{revision}-{time_ms}-{upload}-{parts}-{}",
                restart_after.unwrap_or_default()
            ),
            Self::Part { upload, number, .. } => write!(f, "{PARTS}/{index}-{upload}-{number}"),
            Self::Check { .. } => write!(f, "{CHECKS}/{index}-{time_ms}"),
        }
    }
}

pub(crate) fn sort_key(index: LogIndex) -> String {
    format!("{:020}", index.get())
}

/// Identifies an object in its series, whatever its date. With another size, it is another object.
pub(crate) type ObjectId = (u64, u64, Label);

/// An object in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) label: Label,
    /// The XXH3-64 of the stored bytes, seeded with that of the series and the label. A renamed object does not match.
    pub(crate) checksum: u64,
    pub(crate) size_bytes: u64,
    pub(crate) keys: KeyIds,
    /// See [`Listed::stored_ms`].
    pub(crate) stored_ms: u64,
}

impl Object {
    pub(crate) fn parse(dir: &str, listed: &Listed) -> Option<Self> {
        let path = format!("{dir}/{}", listed.name);
        let (label, checksum, suffix) = Label::parse(&path)?;
        let keys = KeyIds::from_suffix(suffix)?;
        Some(Self { label, checksum, keys, size_bytes: listed.size_bytes, stored_ms: listed.stored_ms })
    }

    pub(crate) const fn id(&self) -> ObjectId {
        (self.checksum, self.size_bytes, self.label)
    }

    /// The index before the object's entries. Only a chunk has any.
    pub(crate) fn after(&self) -> LogIndex {
        if let Label::Chunk { after, .. } = self.label { after } else { self.index() }
    }

    pub(crate) fn index(&self) -> LogIndex {
        self.label.point().index
    }
}

/// The first line of an object.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Head {
    format: u32,
    /// The term of the last entry.
    pub(crate) term: u64,
    /// The hash of the state after that entry, if the uploader knew it.
    pub(crate) state_hash: Option<u128>,
    /// The feature level of that state, if the uploader knew it. The replay takes the level from the entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) feature_level: Option<u32>,
    /// The link before a chunk's first entry, or after a snapshot's last one. A check has none, nor has release 0.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) link: Option<Link>,
    /// Unless the object has commands: the XXH3-64 of the last one before its end, if the uploader knew it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) entry_hash: Option<u64>,
}

impl Head {
    pub(crate) fn new(term: Term) -> Self {
        Self { format: FORMAT, term: term.get(), ..Self::default() }
    }

    /// The head of an object that ends with the state `store`.
    pub(crate) fn with_state(term: Term, store: &Store) -> Self {
        Self {
            state_hash: Some(store.state_hash()),
            feature_level: Some(store.feature_level()),
            ..Self::new(term)
        }
    }
}

/// The objects of one cluster. The same flags give a new cluster the same id, so the lineage is part of the name.
#[derive(Clone, Debug)]
pub struct Series {
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) keys: Keys,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// See [`Membership::lineage`](lograft_types::Membership::lineage).
    pub lineage: u64,
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.cluster, self.lineage)
    }
}

impl Series {
    pub(crate) fn parse(bucket: &Arc<dyn Bucket>, keys: &Keys, dir: &str) -> Option<Self> {
        let (cluster, lineage) = dir.split_once('-')?;
        let series = Self {
            bucket: Arc::clone(bucket),
            keys: keys.clone(),
            cluster: ClusterId::new(cluster.parse().ok()?),
            lineage: u64::from_str_radix(lineage, 16).ok()?,
        };
        (series.to_string() == dir).then_some(series)
    }

    pub(crate) fn path(&self, object: &Object) -> String {
        format!("{self}/{}-{:016x}.lz4{}", object.label, object.checksum, object.keys.suffix())
    }

    /// Names objects in a message.
    pub(crate) fn paths(&self, objects: &[Object]) -> String {
        const MAX_NAMES: usize = 10;
        let mut names: Vec<_> = objects.iter().take(MAX_NAMES).map(|object| self.path(object)).collect();
        if objects.len() > MAX_NAMES {
            names.push(format!("and {} more", objects.len() - MAX_NAMES));
        }
        names.join(", ")
    }

    fn checksum(&self, label: Label, stored: &[u8]) -> u64 {
        XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(format!("{self}/{label}").as_bytes()), stored)
    }

    /// Lists the objects of one kind from an index on, in the order of their indexes, and then of their dates.
    pub(crate) async fn list(&self, dir: &'static str, from: LogIndex) -> io::Result<Vec<Object>> {
        let listed = self.bucket.list(format!("{self}/{dir}"), sort_key(from)).await?;
        let parse = move || {
            let mut objects: Vec<_> = listed.iter().filter_map(|listed| Object::parse(dir, listed)).collect();
            objects.sort_unstable_by_key(|object| (object.index(), object.stored_ms, object.checksum));
            objects
        };
        Ok(blocking(parse).await)
    }

    /// Compresses and encrypts an object. It has no date yet.
    pub(crate) fn encode(&self, label: Label, head: &Head, body: &[u8]) -> (Object, Bytes) {
        let encode = || -> io::Result<_> {
            let mut frame = FrameEncoder::new(self.keys.seal(Vec::new())?);
            serde_json::to_writer(&mut frame, head)?;
            frame.write_all(b"\n")?;
            frame.write_all(body)?;
            frame.finish()?.finish()
        };
        let stored = encode().expect("writing to memory should not fail");
        let object = Object {
            label,
            checksum: self.checksum(label, &stored),
            size_bytes: stored.len() as u64,
            keys: self.keys.ids(),
            stored_ms: 0,
        };
        (object, stored.into())
    }

    /// Stores a [`Label::Check`].
    pub(crate) async fn put_check(&self, index: LogIndex, time_ms: u64) -> Result<Object, Error> {
        let series = self.clone();
        let label = Label::Check { index, time_ms };
        let (object, data) = blocking(move || series.encode(label, &Head::new(Term::new(1)), &[])).await;
        self.bucket.put(self.path(&object), data).await?;
        Ok(object)
    }

    /// Checks that one of the keys decrypts an object, or that it is plaintext which may be read.
    pub(crate) fn check_keys(&self, object: &Object) -> Result<(), Error> {
        self.keys
            .check(object.keys)
            .map_err(|why| Error::Key(format!("cannot use {}: {why}", self.path(object))))
    }

    /// Reads an object's stored bytes, and checks them. This needs no key.
    pub(crate) async fn fetch(&self, object: Object) -> Result<Bytes, Error> {
        let path = self.path(&object);
        let stored = match self.bucket.get(path.clone()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Error::Corrupt(format!("{path} is missing")));
            }
            stored => stored?,
        };
        let series = self.clone();
        let check = move || (series.checksum(object.label, &stored) == object.checksum).then_some(stored);
        let checked = blocking(check).await;
        checked.ok_or_else(|| {
            Error::Corrupt(format!("cannot use {path}: it is corrupt: its checksum does not match"))
        })
    }

    /// Reads and checks an object, and parses its body on another thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        object: Object,
        parse: fn(Label, Bytes) -> Result<T, String>,
    ) -> Result<(Head, T), Error> {
        self.check_keys(&object)?;
        let stored = self.fetch(object).await?;
        let keys = self.keys.clone();
        let decode = move || -> Result<_, String> {
            let (head, body) = if object.keys.is_empty() {
                unpack(&stored[..])?
            } else {
                unpack(keys.open(&stored[..]).map_err(|error| error.to_string())?)?
            };
            Ok((head, parse(object.label, body)?))
        };
        blocking(decode)
            .await
            .map_err(|why| Error::Corrupt(format!("cannot use {}: {why}", self.path(&object))))
    }

    pub(crate) async fn read_head(&self, object: Object) -> Result<Head, Error> {
        Ok(self.read(object, |_, _| Ok(())).await?.0)
    }
}

fn unpack(compressed: impl Read) -> Result<(Head, Bytes), String> {
    let mut contents = Vec::new();
    let read = FrameDecoder::new(compressed).take(MAX_OBJECT_BYTES).read_to_end(&mut contents);
    read.map_err(|error| error.to_string())?;

    let mut body = Bytes::from(contents);
    match take_line(&mut body).and_then(|line| serde_json::from_slice::<Head>(&line).ok()) {
        Some(head) if head.format == FORMAT && (1..MAX_COUNTER).contains(&head.term) => Ok((head, body)),
        Some(_) | None => Err("a newer version has written it".to_owned()),
    }
}

/// An entry's command; empty if it has none.
pub(crate) fn command(entry: &Entry) -> &[u8] {
    if entry.kind == EntryKind::Normal { &entry.payload } else { &[] }
}

/// Encodes each entry as a line with its term and length, and a line with its command. Only commands change the state.
pub(crate) fn encode_entries(entries: &[Entry]) -> Vec<u8> {
    let mut body = Vec::with_capacity(entries.iter().map(|entry| entry.payload.len() + 16).sum());
    for entry in entries {
        let command = command(entry);
        writeln!(body, "{} {}", entry.id.term, command.len()).expect("writing to memory should not fail");
        body.extend_from_slice(command);
        body.push(b'\n');
    }
    body
}

pub(crate) fn decode_entries(label: Label, mut body: Bytes) -> Result<Vec<Entry>, String> {
    let Label::Chunk { end, after } = label else { unreachable!("only a chunk has entries") };
    let entry = |index| {
        let line = take_line(&mut body)?;
        let (term, length) = str::from_utf8(&line).ok()?.split_once(' ')?;
        let length: usize = length.parse().ok().filter(|length| *length < body.len())?;
        let term = Term::new(term.parse().ok().filter(|term| (1..MAX_COUNTER).contains(term))?);
        let kind = if length == 0 { EntryKind::NoOp } else { EntryKind::Normal };
        Some(Entry {
            id: EntryId::new(term, LogIndex::new(index)),
            kind,
            payload: body.split_to(length + 1).slice(..length),
        })
    };
    (after.get() + 1..=end.index.get())
        .map(entry)
        .collect::<Option<_>>()
        .ok_or_else(|| "an entry is malformed".to_owned())
}

fn take_line(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.iter().position(|byte| *byte == b'\n')?;
    Some(bytes.split_to(length + 1).slice(..length))
}
