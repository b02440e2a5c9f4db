//! Which keys a page holds, example by example. `store/tests.rs` compares pages with those of a plain model.

use lograft_types::LogIndex;

use super::*;
use crate::Command;
use crate::store::Store;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Revisions 2 to 7: c, a and b are created, then c changes twice and a once.
fn store() -> Store {
    let mut store = Store::new();
    for (index, key) in (1..).zip(["c", "a", "b", "c", "c", "a"]) {
        let command = Command::Set { key: bytes(key), value: bytes("v"), if_mod_revision: None };
        store.apply_command(LogIndex::new(index), &command);
    }
    store
}

fn everything() -> Selection {
    Selection { limit: u32::MAX, max_bytes: usize::MAX, ..Selection::default() }
}

fn keys(selection: &Selection) -> String {
    let page = store().page(selection);
    page.items.iter().map(|item| str::from_utf8(&item.key).expect("text")).collect()
}

#[test]
fn keys_are_listed_in_every_sort_order_and_its_reverse() {
    let sorted = |sort, reverse| keys(&Selection { sort, reverse, ..everything() });
    assert_eq!((sorted(Sort::Key, false), sorted(Sort::Key, true)), ("abc".into(), "cba".into()));
    assert_eq!((sorted(Sort::Version, false), sorted(Sort::Version, true)), ("bac".into(), "cab".into()));
    assert_eq!(sorted(Sort::CreateRevision, false), "cab");
    assert_eq!(sorted(Sort::ModRevision, false), "bca");
    assert_eq!([sorted(Sort::Value, false), sorted(Sort::Value, true)], ["abc"; 2], "ties are ascending");
    let newest = Selection { sort: Sort::ModRevision, reverse: true, limit: 1, ..everything() };
    assert_eq!(keys(&newest), "a", "the limit counts after sorting");
}

#[test]
fn a_reversed_page_ends_at_the_start_of_its_range() {
    let range = KeyRange { start: bytes("b"), end: Some(bytes("c")) };
    assert_eq!(keys(&Selection { range, reverse: true, ..everything() }), "b");
    let empty = KeyRange { start: bytes("c"), end: Some(bytes("b")) };
    assert_eq!(keys(&Selection { range: empty, reverse: true, ..everything() }), "");
}

#[test]
fn both_bounds_on_revisions_are_included() {
    let revisions = |min, max| Revisions { min: Some(Revision::new(min)), max: Some(Revision::new(max)) };
    assert_eq!(keys(&Selection { created: revisions(2, 3), ..everything() }), "ac");
    assert_eq!(keys(&Selection { modified: revisions(4, 6), ..everything() }), "bc");
}

#[test]
fn a_count_ignores_the_limits() {
    let page = store().page(&Selection { count_only: true, ..Selection::default() });
    assert_eq!(page, Page { count: Some(3), ..Page::default() });
}

/// A caller must be able to tell in advance whether a read may be slow.
#[test]
fn only_a_selection_that_scans_every_key_is_a_search() {
    let bound = Revisions { min: Some(Revision::new(1)), max: None };
    let plain = [Selection { reverse: true, keys_only: true, ..everything() }, everything()];
    assert!(!plain.iter().any(Selection::is_search));
    let searches = [
        Selection { sort: Sort::Version, ..everything() },
        Selection { created: bound, ..everything() },
        Selection { modified: bound, ..everything() },
        Selection { count_only: true, ..everything() },
        Selection { revision: Some(Revision::new(1)), ..everything() },
        Selection { is_complete: true, ..everything() },
    ];
    assert!(searches.iter().all(Selection::is_search));
}

#[test]
fn a_sorted_page_copies_no_value() {
    let one = Revision::new(1);
    let value = Bytes::from_static(b"value");
    let lease = lograft_types::LeaseId::NONE;
    let versioned = crate::VersionedValue {
        value,
        create_revision: one,
        mod_revision: one,
        version: 1,
        lease,
        ..Default::default()
    };
    let stored = StoredValue::from(versioned.clone());
    let selection = Selection { sort: Sort::Version, ..Selection::all(KeyRange::default()) };
    let page = selection.select([(&b"key"[..], &stored)].into_iter());
    assert_eq!(page.items[0].stored, versioned);
    assert_eq!(page.items[0].stored.value.as_ptr(), stored.value().as_ptr());
}
