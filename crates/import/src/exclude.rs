//! `--exclude`: the keys that `import`, `cp`, `mv` and `diff` leave out.

/// The names of keys and folders to leave out, each with or without the prefix.
#[derive(Clone, Debug, Default)]
pub struct Exclusions(pub Vec<Vec<u8>>);

impl Exclusions {
    /// Whether to leave out the keys that consist of one of the prefixes and `rest`.
    pub fn covers(&self, prefixes: &[&[u8]], rest: &[u8]) -> bool {
        self.0.iter().any(|name| selects(name, prefixes, rest))
    }

    /// The names that cover none of `rests`.
    pub(crate) fn unused(&self, prefixes: &[&[u8]], rests: &[&[u8]]) -> Vec<&[u8]> {
        let names = self.0.iter().map(Vec::as_slice);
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
