//! Hints for arguments that are valid, but probably not what the user meant. They go to stderr.

use lograft_client::{RawClient, v1};

use super::output::quoted_bytes;
use crate::cli::configuration::history::prefix_flag;
use crate::cli::exit::print_stderr;

/// Explains that `*` is an ordinary character, if `name` has one. Returns whether it has.
pub(crate) fn wildcard(name: &[u8]) -> bool {
    let Some(star) = name.iter().position(|byte| *byte == b'*') else { return false };
    let prefix = quoted_bytes(&name[..star]);
    let name = quoted_bytes(name);
    print_stderr(&format!("the * in {name} is not a wildcard: use the prefix {prefix}"));
    true
}

/// Warns of a prefix that ends within a name.
pub(crate) fn missing_slash(prefix: &[u8]) {
    if lograft_import::ends_within_name(prefix) {
        print_stderr(&lograft_import::missing_slash(prefix));
    }
}

/// Suggests `--prefix` for a key that has selected nothing, if it ends with a slash or has keys below it.
pub(crate) async fn keys_below(client: &RawClient, key: &[u8]) {
    let mut prefix = key.to_vec();
    if !key.ends_with(b"/") {
        prefix.push(b'/');
        let below = v1::ListRequest {
            prefix_bytes: prefix.clone().into(),
            limit: 1,
            keys_only: true,
            ..Default::default()
        };
        // The user may lack the permission to list them, which must not fail the command.
        if !client.list(below).await.is_ok_and(|page| !page.kvs.is_empty()) {
            return;
        }
    }
    let key = quoted_bytes(key);
    let flag = prefix_flag(&prefix);
    print_stderr(&format!("{key} selects a single key: for the keys below it, use {flag}"));
}
