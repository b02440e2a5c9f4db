//! What a database shows about etcd's clients, and about the rules that applied to them.

use lograft_kv::ImportedPairs;

use super::state::State;

/// How the keys begin that Patroni keeps beside `initialize`.
const PATRONI_KEYS: [&str; 5] = ["/config", "/history", "/leader", "/members/", "/status"];

/// What decides whether clients may rely on the behavior of an older etcd.
#[derive(Clone, Debug, Default)]
pub struct ClientFacts {
    /// 5 for etcd 3.5. etcd does not store its patch version, and a restore may leave no version.
    pub minor_version: Option<u32>,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// The namespace and scope of the first Patroni cluster, such as `/service/main`.
    pub patroni_prefix: Option<Vec<u8>>,
}

impl ClientFacts {
    pub(super) fn from_state(state: &State) -> Self {
        Self {
            minor_version: state.minor_version,
            auth_enabled: state.data.access.enabled,
            patroni_prefix: find_patroni(&state.data.pairs),
        }
    }
}

/// The namespace is a setting, so only the names below it identify Patroni.
fn find_patroni(pairs: &ImportedPairs) -> Option<Vec<u8>> {
    for prefix in pairs.iter().filter_map(|(key, _)| key.strip_suffix(b"/initialize")) {
        for name in PATRONI_KEYS {
            let start = [prefix, name.as_bytes()].concat();
            let next = pairs.iter_from(&start).next();
            if next.is_some_and(|(key, _)| key.starts_with(&start)) {
                return Some(prefix.to_vec());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use lograft_kv::VersionedValue;

    use super::*;

    #[test]
    fn patroni_is_found_in_any_namespace() {
        let find = |keys: [&str; 2]| {
            let mut pairs = ImportedPairs::default();
            for key in keys {
                pairs.replace(key.as_bytes(), Some(VersionedValue::default()));
            }
            find_patroni(&pairs)
        };
        assert_eq!(find(["/service/a/initialize", "/service/a/config"]).unwrap(), b"/service/a");
        assert_eq!(find(["/db/15/a/initialize", "/db/15/a/members/db1"]).unwrap(), b"/db/15/a");
        assert_eq!(find(["/a/initialize", "/b/leader"]), None);
        assert_eq!(find(["/service/a/config", "/service/a/leader"]), None);
    }
}
