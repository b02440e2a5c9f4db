//! The pages that `lograft help TOPIC` prints. They are embedded, because advice cites them, and a binary or an
//! image comes without the documentation.
//!
//! A topic is named after its file, so a link to `tls.md` in a page leads to `lograft help tls`.

use std::ffi::OsString;

use crate::cli::exit::{Code, Failure};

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
    page!("guide", "settings"),
    page!("guide", "rollouts"),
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
    page!("guide", "single-sign-on"),
    ("security", include_str!("../../../SECURITY.md")),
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
    page!("reference", "file-formats"),
    page!("reference", "clients"),
    page!("reference", "http-api"),
    page!("reference", "errors"),
    page!("reference", "limits"),
    page!("reference", "etcd-compatibility"),
    page!("reference", "cluster-operations"),
    page!("reference", "access-control"),
    page!("reference", "recovery"),
    page!("reference", "etcd-migration"),
    page!("reference", "helm-chart"),
    page!("reference", "flags"),
    page!("reference", "etcd-settings"),
    page!("reference", "metrics"),
    page!("reference", "stability"),
];

/// The width of the list of topics, which matches the rest of `lograft --help`.
const MAX_COLUMNS: usize = 96;

/// Returns the text if the command line is `lograft help TOPIC [SECTION…]`. Clap answers `lograft help COMMAND`.
pub(crate) fn requested(arguments: &[OsString]) -> Option<Result<String, Failure>> {
    let [_, subcommand, link, words @ ..] = arguments else { return None };
    if subcommand != "help" {
        return None;
    }
    // The pages link to each other as `tls.md#renew-certificates`.
    let link = link.to_str()?;
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let name = file.trim_end_matches(".md");
    let (topic, page) = PAGES.iter().find(|(topic, _)| name.eq_ignore_ascii_case(topic))?;

    let mut wanted = anchor.to_owned();
    for word in words.iter().filter(|word| *word != "-h" && *word != "--help") {
        wanted += &word.to_string_lossy();
    }
    if comparable(&wanted).is_empty() {
        return Some(Ok((*page).to_owned()));
    }
    Some(select(page, &wanted).ok_or_else(|| {
        let titles: Vec<_> = sections(page).iter().map(|section| section.title).collect();
        let message = format!("{topic} has no such section; its sections are: {}", titles.join("; "));
        Failure::new(Code::BadArguments, message)
    }))
}

/// A heading below the title of a page.
struct Section<'a> {
    title: &'a str,
    /// The heading and its text, including the subsections.
    text: &'a str,
}

/// Returns the sections that have this title or, failing that, those whose title contains it.
fn select(page: &str, wanted: &str) -> Option<String> {
    let wanted = comparable(wanted);
    let mut found = sections(page);
    found.retain(|section| comparable(section.title).contains(&wanted));
    if found.iter().any(|section| comparable(section.title) == wanted) {
        found.retain(|section| comparable(section.title) == wanted);
    }

    let mut text = String::new();
    for section in found {
        // A subsection may have been added with its parent.
        if !text.contains(section.text) {
            text += section.text;
        }
    }
    (!text.is_empty()).then(|| format!("{}\n", text.trim_end()))
}

/// Keeps only letters and digits, so that a title, its anchor and its words all match.
fn comparable(title: &str) -> String {
    title.to_lowercase().chars().filter(|letter| letter.is_alphanumeric()).collect()
}

fn sections(page: &str) -> Vec<Section<'_>> {
    let mut headings = Vec::new();
    let mut offset = 0;
    let mut is_code = false;
    for line in page.split_inclusive('\n') {
        is_code ^= line.starts_with("```");
        let title = line.trim_start_matches('#');
        let level = line.len() - title.len();
        if level > 1 && !is_code {
            headings.push((offset, level, title.trim()));
        }
        offset += line.len();
    }

    let mut sections = Vec::new();
    for (index, &(start, level, title)) in headings.iter().enumerate() {
        let next = headings[index + 1..].iter().find(|&&(_, other, _)| other <= level);
        let end = next.map_or(page.len(), |&(offset, ..)| offset);
        sections.push(Section { title, text: &page[start..end] });
    }
    sections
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

    use super::{PAGES, select};
    use crate::cli::command_line::Cli;

    #[test]
    fn a_section_is_selected_by_its_title_its_anchor_or_a_part() {
        let renew = "## Renew it\n\n```sh\n## a comment\n```\n\n### Renew the CA\n\ntwo\n";
        let revoke = "## Revoke `it`\n\nthree\n";
        let page = format!("# Title\n\none\n\n{renew}\n{revoke}\n## Revoke it all\n");
        for (wanted, expected) in [
            ("Renew it", Some(renew)),
            ("renew", Some(renew)),
            ("the-ca", Some("### Renew the CA\n\ntwo\n")),
            ("revoke-it", Some(revoke)),
            ("comment", None),
        ] {
            assert_eq!(select(&page, wanted).as_deref(), expected, "{wanted}");
        }
    }

    #[test]
    fn no_topic_hides_the_help_of_a_subcommand() {
        let program = Cli::command();
        for &(topic, _) in PAGES {
            assert!(program.find_subcommand(topic).is_none(), "{topic}");
        }
    }
}
