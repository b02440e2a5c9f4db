//! `--exclude`: the keys that `import`, `cp`, `mv` and `diff` leave out.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;

use crate::cli::read_write::keys::not_empty;

#[derive(Clone, Debug, Default, Args)]
pub struct Exclusions {
    /// Leave out this key or folder on both sides, named with or without the prefix; may be repeated
    #[arg(long, value_name = "NAME", value_parser = not_empty())]
    exclude: Vec<OsString>,
}

impl Exclusions {
    /// Whether to leave out the keys that consist of one of the prefixes and `rest`.
    pub(in crate::cli) fn covers(&self, prefixes: &[&[u8]], rest: &[u8]) -> bool {
        self.exclude.iter().any(|name| selects(name.as_bytes(), prefixes, rest))
    }

    /// The names that cover none of `rests`.
    pub(super) fn unused(&self, prefixes: &[&[u8]], rests: &[&[u8]]) -> Vec<&[u8]> {
        let names = self.exclude.iter().map(|name| name.as_bytes());
        names.filter(|name| !rests.iter().any(|rest| selects(name, prefixes, rest))).collect()
    }
}

fn selects(name: &[u8], prefixes: &[&[u8]], rest: &[u8]) -> bool {
    let contains = |key: &[u8]| {
        key.strip_prefix(name)
            .is_some_and(|end| end.is_empty() || end.starts_with(b"/") || name.ends_with(b"/"))
    };
    // A prefix may lack its final slash.
    contains(rest.strip_prefix(b"/").unwrap_or(rest))
        || prefixes.iter().any(|prefix| contains(&[*prefix, rest].concat()))
}
