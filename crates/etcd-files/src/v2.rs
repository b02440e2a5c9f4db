//! Finds the keys of etcd's v2 API, which a takeover does not move. They are in the Raft snapshot and in the log.
//!
//! The result may have too many keys, but never too few. The v2 store's indexes and the snapshot's expiry times are
//! not tracked, so a key stays if its deletion depends on them.

use std::collections::BTreeMap;

use prost::Message;
use serde_json::Value;

/// The directory with the clients' keys. Others have the members and the users.
const KEYS_DIR: &str = "/1/";

#[derive(Message)]
pub(super) struct Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
    #[prost(bool, tag = "5")]
    is_dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    previous_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, optional, tag = "8")]
    must_exist: Option<bool>,
    #[prost(int64, tag = "9")]
    expires_ns: i64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
    #[prost(int64, tag = "15")]
    time_ns: i64,
    #[prost(bool, tag = "17")]
    keeps_value: bool,
}

impl Request {
    /// Returns `None` for an entry of the v3 API.
    pub(super) fn from_entry(data: &[u8]) -> Option<Self> {
        Self::decode(data).ok().filter(|request| !request.method.is_empty())
    }
}

#[derive(Debug)]
struct Stored {
    /// `None` if it is uncertain.
    value: Option<Vec<u8>>,
    expires_ns: i64,
}

/// The keys that have a value, by their path below [`KEYS_DIR`].
#[derive(Debug, Default)]
pub(super) struct Keys {
    stored: BTreeMap<String, Stored>,
    /// The time of the latest request that expires keys.
    now_ns: i64,
}

impl Keys {
    /// Adds the keys in a node of a snapshot's tree. The JSON parser has limited its depth.
    pub(super) fn add_tree(&mut self, node: &Value) {
        if let Some(children) = node["Children"].as_object() {
            children.values().for_each(|child| self.add_tree(child));
        } else if let Some(path) = node["Path"].as_str().and_then(|path| path.strip_prefix(KEYS_DIR)) {
            let value = node["Value"].as_str().map(|value| value.as_bytes().to_vec());
            self.stored.insert(path.to_owned(), Stored { value, expires_ns: i64::MAX });
        }
    }

    pub(super) fn apply(&mut self, request: &Request) {
        if request.method == "SYNC" {
            self.now_ns = request.time_ns;
        }
        let path = String::from_utf8_lossy(&request.path);
        let Some(path) = path.strip_prefix(KEYS_DIR) else { return };
        match request.method.as_str() {
            "PUT" if !request.is_dir => self.put(path, request),
            // etcd names the key after an index, so one entry stands for all such keys in the directory.
            "POST" if !request.is_dir => {
                self.stored.insert(format!("{path}/"), Stored { value: None, expires_ns: i64::MAX });
            }
            "DELETE" if self.holds(path, request) == Some(true) => self.delete(path, request),
            _ => {}
        }
    }

    /// Whether the conditions of a request hold; `None` if that is uncertain.
    fn holds(&self, path: &str, request: &Request) -> Option<bool> {
        let compares = request.previous_index != 0 || !request.previous_value.is_empty();
        let Some(stored) = self.stored.get(path).filter(|stored| stored.expires_ns > self.now_ns) else {
            return Some(request.must_exist.map_or(!compares, |must_exist| !must_exist));
        };
        if request.previous_index != 0 || request.must_exist == Some(false) {
            return None;
        }
        Some(!compares || *stored.value.as_ref()? == request.previous_value)
    }

    fn put(&mut self, path: &str, request: &Request) {
        let holds = self.holds(path, request);
        if holds == Some(false) {
            return;
        }
        let expires_ns = if request.expires_ns > 0 { request.expires_ns } else { i64::MAX };
        let stored = self.stored.entry(path.to_owned()).or_insert(Stored { value: None, expires_ns });
        if holds.is_none() || request.keeps_value {
            stored.value = None;
            stored.expires_ns = stored.expires_ns.max(expires_ns);
        } else {
            *stored = Stored { value: Some(request.value.clone()), expires_ns };
        }
    }

    fn delete(&mut self, path: &str, request: &Request) {
        self.stored.remove(path);
        if request.is_recursive {
            // '0' follows '/'.
            let below = self.stored.range(format!("{path}/")..format!("{path}0"));
            let below: Vec<String> = below.map(|(path, _)| path.clone()).collect();
            for path in &below {
                self.stored.remove(path);
            }
        }
    }

    /// Returns the keys as clients name them.
    pub(super) fn names(&self) -> Vec<String> {
        let live = self.stored.iter().filter(|(_, stored)| stored.expires_ns > self.now_ns);
        live.map(|(path, _)| format!("/{path}")).collect()
    }
}
