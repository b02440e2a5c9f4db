//! Each object here is well-formed but for one fault, so that only one condition can refuse it.

use bytes::Bytes;

use super::*;
use crate::bucket::Listed;
use crate::object::{CHUNKS, Object, decode_entries};

fn chunk_label(after: u64, last: u64) -> Label {
    Label::Chunk { end: point(last), after: LogIndex::new(after) }
}

fn lines(store: &Store) -> Vec<u8> {
    let mut lines = store.lines();
    let mut body = Vec::new();
    while lines.next(&mut body) > 0 {}
    body
}

impl Series {
    async fn snapshot_of(&self, at: Point, upload: u64, head: Head, parts: &[Vec<u8>]) {
        for (body, number) in parts.iter().zip(0..) {
            self.add_with(Label::Part { index: at.index, upload, number }, Head::new(TERM), body).await;
        }
        let label = Label::Manifest { at, upload, parts: parts.len() as u64, restart_after: None };
        self.add_with(label, head, &[]).await;
    }

    /// Stores an object with exactly this head.
    async fn put(&self, label: Label, head: Head, body: &[u8]) -> Object {
        let (object, data) = self.encode(label, &head, body);
        self.bucket.put(self.path(&object), data).await.unwrap();
        object
    }

    /// Asserts that the running check, a restore and a verification all notice a fault.
    async fn assert_refused(&self, expected: &str) {
        for error in [self.check().await.unwrap_err(), self.restored(Goal::Latest).await.unwrap_err()] {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(self.problems().await, 1, "{expected}");
    }
}

#[tokio::test]
async fn a_snapshot_must_have_its_state_hash_and_parts_that_fit() {
    let good = Head::with_state(TERM, &store(3));
    let body = lines(&store(3));
    let too_early = Point { revision: Revision::new(2), ..point(3) };
    for (at, head, parts, expected) in [
        (point(3), Head::with_state(TERM, &store(2)), vec![body.clone()], "state hash"),
        (point(3), Head::new(TERM), vec![body.clone()], "state hash"),
        (too_early, Head::new(TERM), vec![body.clone()], "state hash"),
        (point(3), good, vec![body.clone(), body.clone()], "state hash"),
        (point(3), good, vec![body.clone(), b"garbage\n".to_vec()], "/parts/"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        series.snapshot_of(at, 1, head, &parts).await;
        series.assert_refused(expected).await;

        series.snapshot_of(point(3), 2, good, std::slice::from_ref(&body)).await;
        assert_eq!(series.check().await, Ok(()), "a second upload replaces it");
        assert_eq!(series.restored(Goal::Latest).await, Ok(3));
    }
}

#[tokio::test]
async fn a_series_needs_a_snapshot_its_parts_and_every_entry() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.chunk(1, 5).await;
    series.assert_refused("snapshot").await;

    series.bucket.put(series.snapshot(1, None).await, Bytes::new()).await.unwrap();
    series.assert_refused("is missing").await;

    series.snapshot(1, None).await;
    series.chunk(6, 9).await;
    series.assert_refused("the entries after index 5 are missing").await;

    series.corrupt(series.chunk(5, 6).await).await;
    series.assert_refused("checksum").await;
    series.chunk(5, 7).await;
    assert_eq!(series.check().await, Ok(()), "another chunk has the entry");

    series.corrupt(series.chunk(9, 10).await).await;
    series.assert_refused("checksum").await;
}

#[tokio::test]
async fn the_first_chunk_must_continue_the_link_of_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(2, None).await;
    let mut head = Head::with_state(TERM, &store(3));
    head.link = Some(link(1));
    series.put(chunk_label(2, 3), head, &encode_entries(&[entry(3)])).await;
    series.assert_refused("does not continue").await;
}

#[test]
fn a_link_covers_terms_commands_and_order_and_outlasts_a_chunk_without_one() {
    let other_term = Entry { id: EntryId::new(Term::new(2), LogIndex::new(1)), ..entry(1) };
    for entries in [[other_term, entry(2)], [entry(3), entry(2)], [entry(2), entry(1)]] {
        assert_ne!(link(0).extend(&entries), link(2));
    }

    let mut head = Head::new(TERM);
    let enter = |head: &Head| crate::link::enter(Some(link(1)), LogIndex::new(1), head, &[]).unwrap().0;
    assert_eq!(enter(&head), Some(link(1)));
    head.link = Some(Link::begin());
    assert_eq!(enter(&head), head.link, "links of different origins are not compared");
}

#[tokio::test]
async fn a_wrong_hash_taints_its_whole_chunk_until_a_later_one_matches() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(1, None).await;
    series.chunk(1, 3).await;
    series.add(chunk_label(3, 5), 1, &encode_entries(&[entry(4), entry(5)])).await;
    series.add_with(chunk_label(5, 6), Head::new(TERM), &encode_entries(&[entry(6)])).await;

    let inside = Goal::Revision(point(4).revision);
    for goal in [inside, Goal::Latest] {
        let error = series.restored(goal).await.unwrap_err();
        assert!(error.contains("recorded hash") && error.ends_with("--revision 4"), "{error}");
    }
    assert_eq!(series.problems().await, 1);
    assert_eq!(series.restored(Goal::Revision(point(3).revision)).await, Ok(3));

    series.chunk(6, 7).await;
    assert_eq!(series.restored(inside).await, Ok(4));
}

#[tokio::test]
async fn an_unknown_command_ends_what_can_be_restored() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(1, None).await;
    let unknown = Entry { payload: Bytes::from_static(b"garbage"), ..entry(3) };
    series.add_with(chunk_label(1, 3), Head::new(TERM), &encode_entries(&[entry(2), unknown])).await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().ends_with("--revision 3"));
    assert_eq!(series.restored(Goal::Revision(point(2).revision)).await, Ok(2));
}

#[tokio::test]
async fn verify_notices_entries_that_do_not_lead_to_the_next_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(1, None).await;
    let other = Entry { payload: entry(3).payload, ..entry(2) };
    series.add_with(chunk_label(1, 2), Head::new(TERM), &encode_entries(&[other])).await;
    assert_eq!(series.problems().await, 0);
    series.snapshot(2, None).await;
    assert_eq!(series.problems().await, 1);
}

#[tokio::test]
async fn a_point_outside_the_backup_is_not_replaced_by_the_nearest() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(3, None).await;
    for (goal, expected) in [
        (Goal::Revision(point(2).revision), "begins later"),
        (Goal::Time(1000), "begins later"),
        (Goal::Revision(point(4).revision), "no revision 5"),
    ] {
        assert!(series.restored(goal).await.unwrap_err().contains(expected), "{goal:?}");
    }
}

#[tokio::test]
async fn the_checksum_binds_an_object_to_its_contents_label_and_series() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other] = [1, 2].map(|cluster| series(dir.path(), cluster));
    let (object, data) = own.encode(chunk_label(1, 2), &Head::new(TERM), b"one");
    let (_, changed) = own.encode(chunk_label(1, 2), &Head::new(TERM), b"two");
    let renamed = Object { label: chunk_label(2, 3), ..object };
    assert!(matches!(own.fetch(object).await, Err(Error::Corrupt(_))), "it is missing");

    for (series, object, data) in
        [(&own, object, changed), (&own, renamed, data.clone()), (&other, object, data)]
    {
        series.bucket.put(series.path(&object), data).await.unwrap();
        assert!(series.read_head(object).await.unwrap_err().to_string().contains("checksum"));
    }
}

#[tokio::test]
async fn a_head_needs_a_known_format_and_a_possible_term() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    for (format, term, is_valid) in [(1, 1, true), (2, 1, false), (1, 0, false), (1, u64::MAX, false)] {
        let head = serde_json::from_str(&format!(r#"{{"format":{format},"term":{term}}}"#)).unwrap();
        let object = series.put(chunk_label(1, 2), head, &[]).await;
        assert_eq!(series.read_head(object).await.is_ok(), is_valid, "{head:?}");
    }
}

#[test]
fn malformed_entries_are_refused() {
    let decode = |body: &'static str| decode_entries(chunk_label(1, 2), Bytes::from(body));
    decode("1 1\nx\n").unwrap();
    for body in ["", "1\nx\n", "1 1\nx", "1 9\nx\n", "0 1\nx\n", "18446744073709551615 1\nx\n"] {
        assert!(decode(body).is_err(), "{body:?}");
    }
}

#[test]
fn only_names_that_an_uploader_writes_are_recognized() {
    let parse = |rest: &str| {
        Object::parse(CHUNKS, &Listed { name: format!("{:020}-{rest}", 5), size_bytes: 1, stored_ms: 0 })
    };
    assert!(parse("6-7-4-0123456789abcdef.lz4").is_some());
    for rest in [
        "6-7-5-0123456789abcdef.lz4",
        "06-7-4-0123456789abcdef.lz4",
        "6-7-0123456789abcdef.lz4",
        "6-18446744073709551615-4-0123456789abcdef.lz4",
        "6-7-4-123456789abcdef.lz4",
        "6-7-4-0123456789abcdef.lz4.tmp",
    ] {
        assert_eq!(parse(rest), None, "{rest}");
    }

    let own = series(Path::new("/unused"), 1);
    assert!(Series::parse(&own.bucket, &own.keys, &own.to_string()).is_some());
    assert!(Series::parse(&own.bucket, &own.keys, "1-1").is_none());
}
