//! The pages that `lograft help TOPIC` prints. They are embedded, because advice cites them, and a binary or an
//! image comes without the documentation.
//!
//! A topic is named after its file, so a link to `tls.md` in a page leads to `lograft help tls`.

use std::ffi::OsString;

macro_rules! page {
    ($directory:literal, $topic:literal) => {
        ($topic, include_str!(concat!("../../../docs/", $directory, "/", $topic, ".md")))
    };
}

/// Each topic with its Markdown, in the reading order of the guide's index.
static PAGES: &[(&str, &str)] = &[
    ("guide", include_str!("../../../docs/guide/README.md")),
    page!("guide", "concepts"),
    page!("guide", "getting-started"),
    page!("guide", "keys-and-transactions"),
    page!("guide", "watches"),
    page!("guide", "leases-and-locks"),
    page!("guide", "service-discovery"),
    page!("guide", "history-and-undo"),
    page!("guide", "import-and-export"),
    page!("guide", "web-console"),
    page!("guide", "rust"),
    page!("guide", "python"),
    page!("guide", "other-languages"),
    page!("guide", "library"),
    page!("guide", "raft-by-hand"),
    page!("guide", "deployment"),
    page!("guide", "kubernetes"),
    page!("guide", "tls"),
    page!("guide", "authentication"),
    page!("guide", "backup-and-restore"),
    page!("guide", "continuous-backup"),
    page!("guide", "monitoring"),
    page!("guide", "membership"),
    page!("guide", "multiple-sites"),
    page!("guide", "memory"),
    page!("guide", "upgrading"),
    page!("guide", "proxy"),
    page!("guide", "migrating-from-etcd"),
    page!("guide", "corruption"),
    page!("guide", "troubleshooting"),
    page!("reference", "guarantees"),
    page!("reference", "data-operations"),
    page!("reference", "http-api"),
    page!("reference", "errors"),
    page!("reference", "limits"),
    page!("reference", "etcd-compatibility"),
    page!("reference", "cluster-operations"),
    page!("reference", "access-control"),
    page!("reference", "recovery"),
    page!("reference", "flags"),
    page!("reference", "etcd-settings"),
    page!("reference", "metrics"),
    page!("reference", "stability"),
];

/// The width of the list of topics, which matches the rest of `lograft --help`.
const MAX_COLUMNS: usize = 96;

/// Returns the page if the command line is `lograft help TOPIC`. Clap answers `lograft help COMMAND`.
pub(crate) fn requested(arguments: &[OsString]) -> Option<&'static str> {
    let [_, subcommand, name] = arguments else { return None };
    if subcommand != "help" {
        return None;
    }
    // The pages link to each other by file name.
    let name = name.to_str()?.trim_end_matches(".md");
    PAGES.iter().find(|(topic, _)| name == *topic).map(|(_, page)| *page)
}

/// Lists the topics in indented lines.
pub(crate) fn list() -> String {
    let mut lines: Vec<String> = Vec::new();
    for (topic, _) in PAGES {
        match lines.last_mut() {
            Some(line) if line.len() + ", ,".len() + topic.len() <= MAX_COLUMNS => {
                line.push_str(", ");
                line.push_str(topic);
            }
            Some(_) | None => lines.push(format!("  {topic}")),
        }
    }
    lines.join(",\n")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::PAGES;
    use crate::cli::command_line::Cli;

    #[test]
    fn no_topic_hides_the_help_of_a_subcommand() {
        let program = Cli::command();
        for &(topic, _) in PAGES {
            assert!(program.find_subcommand(topic).is_none(), "{topic}");
        }
    }
}
