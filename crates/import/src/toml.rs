//! TOML. Its tables are nested mappings.

use lograft_document::{Member, Node};
use toml::de::{DeTable, DeValue};

use crate::file::Invalid;

/// Reads a document. Integers become decimal, and dates become text.
pub(crate) fn parse(text: &str) -> Result<Node, Invalid> {
    // The library would keep CRLF within a string of several lines.
    let text = &text.replace("\r\n", "\n");
    let breaks: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    let line_at = |offset: usize| breaks.partition_point(|at| *at < offset) + 1;
    // The error's own text would quote the line, which may have a secret.
    let root = DeTable::parse(text).map_err(|error| Invalid {
        line: error.span().map(|span| line_at(span.start)),
        why: error.message().to_owned(),
    })?;
    Ok(node(DeValue::Table(root.into_inner()), &line_at))
}

/// The library limits the depth.
fn node(value: DeValue<'_>, line_at: &dyn Fn(usize) -> usize) -> Node {
    match value {
        DeValue::String(text) => Node::Text(text.into_owned()),
        DeValue::Integer(integer) => {
            let number = i128::from_str_radix(integer.as_str(), integer.radix());
            Node::Literal(number.map_or_else(|_| integer.to_string(), |number| number.to_string()))
        }
        DeValue::Float(float) => Node::Literal(float.as_str().trim_start_matches('+').to_owned()),
        DeValue::Boolean(boolean) => Node::Literal(boolean.to_string()),
        DeValue::Datetime(time) => Node::Text(time.to_string()),
        DeValue::Array(items) => {
            Node::List(items.into_iter().map(|item| node(item.into_inner(), line_at)).collect())
        }
        DeValue::Table(table) => {
            let mut entries: Vec<_> = table.into_iter().collect();
            entries.sort_by_key(|(name, _)| name.span().start);
            let members = entries.into_iter().map(|(name, value)| Member {
                line: line_at(name.span().start),
                name: name.into_inner().into_owned(),
                value: node(value.into_inner(), line_at),
            });
            Node::Map(members.collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::btree_map;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn any_names_and_strings_are_read_back() {
        let round_trip = |pairs: BTreeMap<String, String>| {
            let text = toml::to_string(&pairs).unwrap();
            let Ok(Node::Map(members)) = parse(&text) else { panic!("{text}") };
            let read = members.iter().map(|member| format!("{} {:?}", member.name, member.value));
            assert!(read.eq(pairs.iter().map(|(name, value)| format!("{name} Text({value:?})"))), "{text}");
            Ok(())
        };
        TestRunner::deterministic().run(&btree_map("(?s).{1,8}", "(?s).{0,20}", 0..8), round_trip).unwrap();
    }
}
