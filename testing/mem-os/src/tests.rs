//! The simulated disk loses what a real one may lose, and nothing else.

use std::collections::BTreeSet;

use super::*;

fn path(name: &str) -> PathBuf {
    Path::new("/d").join(name)
}

fn read(os: &MemOs, name: &str) -> Option<Vec<u8>> {
    os.contents(&path(name))
}

#[test]
fn flushed_pages_survive_and_any_subset_of_the_others_may_be_lost() {
    let os = MemOs::new();
    os.prepare(&path("s"), b"head", 3 * 4096).unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    let mut segment = os.map(&path("s")).unwrap();
    segment.write(100, b"flushed").unwrap();
    segment.flush().unwrap();
    segment.write(4096, &[1; 8192]).unwrap();
    segment.write(4096, &[2; 600]).unwrap();
    let mut seen = BTreeSet::new();
    for seed in 0..300 {
        let after = os.crash(seed);
        let bytes = read(&after, "s").unwrap();
        assert_eq!(&bytes[..4], b"head");
        assert_eq!(&bytes[100..107], b"flushed");
        seen.insert((bytes[4096], bytes[4096 + 511], bytes[4096 + 512], bytes[4096 + 1024], bytes[8192]));
        assert_eq!(read(&os.crash(seed), "s").unwrap(), bytes, "the same seed, the same disk");
        assert_eq!(bytes[4096], bytes[4096 + 511], "a sector is whole");
    }
    assert!(seen.contains(&(0, 0, 0, 0, 0)) && seen.contains(&(2, 2, 2, 1, 1)));
    assert!(seen.contains(&(0, 0, 0, 0, 1)) && seen.contains(&(1, 1, 1, 1, 0)));
    assert!(seen.iter().any(|bytes| bytes.0 == 0 && bytes.3 == 1), "a page tears");
    assert_eq!(read(&os.kill(), "s"), read(&os, "s"), "a kill loses nothing");
}

#[test]
fn names_are_durable_after_a_sync_of_the_directory_only() {
    let os = MemOs::new();
    os.write_file(&path("old"), b"old").unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    os.write_file(&path("new"), b"new").unwrap();
    os.rename(&path("new"), &path("name")).unwrap();
    os.remove(&path("old")).unwrap();
    os.sync_dir(Path::new("/elsewhere")).unwrap();
    let outcomes = |os: &MemOs| -> BTreeSet<_> {
        (0..200).map(|seed| os.crash(seed)).map(|os| (read(&os, "old"), read(&os, "name"))).collect()
    };
    let old = Some(b"old".to_vec());
    let new = Some(b"new".to_vec());
    let all = [(old.clone(), None), (old, new.clone()), (None, None), (None, new.clone())];
    assert_eq!(outcomes(&os), BTreeSet::from(all));
    os.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(outcomes(&os), BTreeSet::from([(None, new)]));
}

#[test]
fn a_failed_flush_marks_unwritten_pages_as_clean() {
    let os = MemOs::new();
    os.prepare(&path("s"), b"", 4096).unwrap();
    let mut segment = os.map(&path("s")).unwrap();
    segment.write(0, b"lost").unwrap();
    os.fail_next_flush();
    segment.flush().unwrap_err();
    segment.flush().expect("the second flush returns ok");
    assert_eq!(&read(&os, "s").unwrap()[..4], b"lost", "the page cache still has the write");
    os.open(&path("s")).unwrap().sync_and_drop_cache().unwrap();
    assert_eq!(&read(&os, "s").unwrap()[..4], [0; 4], "the write never reached the disk");
}

#[test]
fn a_failed_flush_may_have_written_some_of_its_pages() {
    let os = MemOs::new();
    os.prepare(&path("s"), b"", 3 * 4096).unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    let mut segment = os.map(&path("s")).unwrap();
    segment.write(0, b"flushed").unwrap();
    os.fail_flush(1, 0b101);
    segment.flush().expect("only the flush after this one fails");
    segment.write(0, &[1; 3 * 4096]).unwrap();
    segment.flush().unwrap_err();
    assert!(!os.heal_flushes(), "the failure has happened");
    let bytes = read(&os.crash(1), "s").unwrap();
    assert_eq!([bytes[0], bytes[4096], bytes[8192]], [1, 0, 1]);
    os.fail_next_flush();
    assert!(os.heal_flushes(), "the failure has not happened");
    segment.flush().unwrap();
}

#[test]
fn a_power_cut_leaves_the_chosen_state_and_describes_it() {
    let os = MemOs::new();
    os.prepare(&path("s"), b"", 2 * 4096).unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    let mut segment = os.map(&path("s")).unwrap();
    segment.write(4096, &[1; 1024]).unwrap();
    segment.write(4096, &[2; 100]).unwrap();
    os.remove(&path("s")).unwrap();
    let unflushed = os.unflushed();
    assert_eq!((unflushed.pages.len(), unflushed.names), (1, 1));
    assert_eq!(unflushed.pages[0].sectors[..3], [vec![0, 1, 2], vec![0, 1], vec![0]]);
    let mut cut = PowerCut::lose_all(&unflushed);
    cut.sectors[0][..2].copy_from_slice(&[2, 0]);
    let bytes = read(&os.cut_power(&cut), "s").unwrap();
    assert_eq!([bytes[4096], bytes[4096 + 100], bytes[4096 + 512]], [2, 1, 0]);
    assert_eq!(
        os.describe(&cut),
        "removed file 0 page 1 of versions 0 to 2: torn [2, 0, 0, 0, 0, 0, 0, 0]; lost: removal of s"
    );
    let all = PowerCut::lose_nothing(&unflushed);
    assert_eq!(read(&os.cut_power(&all), "s"), None);
    assert_eq!(
        all.canonical(&unflushed, &os).sectors[0],
        [2, 1, 0, 0, 0, 0, 0, 0],
        "the second sector has the bytes of version 1"
    );
}

#[test]
fn each_change_is_recorded_with_the_resulting_disk_state() {
    let os = MemOs::new();
    os.record();
    os.prepare(&path("new"), b"", 4096).unwrap();
    os.rename(&path("new"), &path("s")).unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    let mut segment = os.map(&path("s")).unwrap();
    segment.write(8, b"x").unwrap();
    segment.flush().unwrap();
    let recorded = os.take_recorded();
    let descriptions: Vec<_> = recorded.iter().map(ToString::to_string).collect();
    let write = "write of 1 bytes at 8 of s";
    assert_eq!(
        descriptions,
        ["preparation of new", "rename of new to s", "sync of the directory", write, "flush of s"]
    );
    assert_eq!(recorded[3].written(), Some(("s".to_owned(), 8..9)));
    let kept = |change: &Recorded| {
        read(&change.after.cut_power(&PowerCut::lose_all(&change.after.unflushed())), "s")
    };
    assert_eq!(kept(&recorded[1]), None, "the name is not durable yet");
    assert_eq!(kept(&recorded[3]).unwrap()[8], 0);
    assert_eq!(kept(&recorded[4]).unwrap()[8], b'x');
    assert!(os.take_recorded().is_empty());
}

#[test]
fn a_full_disk_and_a_stopped_one_return_errors() {
    let os = MemOs::new();
    os.set_free_bytes(5000);
    os.prepare(&path("a"), b"", 4096).unwrap();
    assert_eq!(os.prepare(&path("b"), b"", 4096).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(read(&os, "b").is_none());
    os.stop_after(1);
    os.sync_dir(Path::new("/d")).unwrap();
    os.sync_dir(Path::new("/d")).unwrap_err();
    os.map(&path("a")).unwrap().write(0, b"x").unwrap_err();
    assert!(os.map(&path("nothing")).is_err());
    assert!(os.crash(1).map(&path("a")).unwrap().write(5000, b"x").is_err(), "past the end");
}

#[test]
fn a_file_that_grew_ends_at_any_length_since_its_last_sync() {
    let os = MemOs::new();
    let mut output = os.create(&path("f")).unwrap();
    output.append(&[1; 5000]).unwrap();
    output.sync().unwrap();
    os.sync_dir(Path::new("/d")).unwrap();
    output.append(&[2; 1000]).unwrap();
    output.append(&[3; 6000]).unwrap();
    assert_eq!(read(&os, "f").unwrap().len(), 12_000, "appends are visible before the sync");
    assert_eq!(os.unflushed().lengths, [2]);
    let mut seen = BTreeSet::new();
    for seed in 0..500 {
        let bytes = read(&os.crash(seed), "f").unwrap();
        assert_eq!(bytes[..5000], [1; 5000], "synced bytes survive");
        let expected = [[2; 1000].as_slice(), &[3; 6000]].concat();
        let kept = |(byte, written): (&u8, &u8)| byte == written || *byte == 0;
        assert!(bytes[5000..].iter().zip(&expected).all(kept), "unsynced bytes survive or read as zero");
        seen.insert((bytes.len(), bytes.get(5000).copied(), bytes.get(11_999).copied()));
    }
    let some = [
        (5000, None, None),
        (6000, Some(0), None),
        (6000, Some(2), None),
        (12_000, Some(0), Some(0)),
        (12_000, Some(2), Some(0)),
        (12_000, Some(0), Some(3)),
        (12_000, Some(2), Some(3)),
    ];
    assert_eq!(seen, BTreeSet::from(some));
    assert_eq!(read(&os.cut_power(&PowerCut::lose_all(&os.unflushed())), "f").unwrap().len(), 5000);
    let nothing_lost = PowerCut::lose_nothing(&os.unflushed());
    assert_eq!(read(&os.cut_power(&nothing_lost), "f"), read(&os, "f"));
    assert!(os.describe(&nothing_lost).starts_with("f ends at 12000; f page 1 of versions 0 to 2: 2; "));
    output.sync().unwrap();
    assert_eq!(os.unflushed(), Unflushed::default());
    assert_eq!(read(&os.crash(1), "f"), read(&os, "f"));
}

#[test]
fn a_failed_sync_of_a_file_that_grew_loses_its_end() {
    let os = MemOs::new();
    let mut output = os.create(&path("f")).unwrap();
    output.append(&[1; 3 * 4096]).unwrap();
    os.fail_flush(0, 0b010);
    output.sync().unwrap_err();
    assert_eq!(read(&os, "f").unwrap(), [1; 3 * 4096], "the page cache still has the write");
    output.sync().expect("the second sync returns ok");
    os.open(&path("f")).unwrap().sync_and_drop_cache().unwrap();
    assert_eq!(
        read(&os, "f").unwrap(),
        [[0; 4096], [1; 4096]].concat(),
        "only the second page reached the disk"
    );
}

#[test]
fn a_full_disk_takes_a_partial_append_and_a_removed_file_frees_its_space() {
    let os = MemOs::new();
    assert_eq!(os.free_bytes(Path::new("/d")).unwrap(), u64::MAX);
    os.set_free_bytes(1000);
    let mut output = os.create(&path("f")).unwrap();
    output.append(&[1; 900]).unwrap();
    assert_eq!(os.free_bytes(Path::new("/d")).unwrap(), 100);
    assert_eq!(output.append(&[2; 300]).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(read(&os, "f").unwrap().len(), 1000);
    os.sync_dir(Path::new("/d")).unwrap();
    os.remove(&path("f")).unwrap();
    assert_eq!(os.free_bytes(Path::new("/d")).unwrap(), 0, "the removal is not durable yet");
    let after: BTreeSet<_> =
        (0..50).map(|seed| os.crash(seed).free_bytes(Path::new("/d")).unwrap()).collect();
    assert_eq!(after, BTreeSet::from([0, 1000]));
    os.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(os.free_bytes(Path::new("/d")).unwrap(), 1000);
    os.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(os.free_bytes(Path::new("/d")).unwrap(), 1000, "the space is freed only once");
}

#[test]
fn a_growing_file_is_subject_to_injected_faults_and_is_recorded() {
    let os = MemOs::new();
    os.fail_opening(Some(24));
    os.create(&path("f")).unwrap_err();
    os.fail_opening(None);
    os.record();
    let mut output = os.create(&path("f")).unwrap();
    output.append(b"some").unwrap();
    output.append(b"thing").unwrap();
    output.sync().unwrap();
    let descriptions: Vec<_> = os.take_recorded().iter().map(ToString::to_string).collect();
    let appends = ["append of 4 bytes at 0 to f", "append of 5 bytes at 4 to f"];
    assert_eq!(descriptions, ["creation of f, empty", appends[0], appends[1], "flush of f"]);
    os.stop_after(1);
    output.append(b"!").unwrap();
    output.sync().unwrap_err();
    output.append(b"!").unwrap_err();
    os.create(&path("g")).unwrap_err();
}

#[test]
fn reading_a_bad_sector_is_an_error() {
    let os = MemOs::new();
    os.put(&path("f"), vec![1; 3000]);
    assert!(os.fail_reading(&path("f"), 512..1024));
    assert!(!os.fail_reading(&path("g"), 512..1024));
    for os in [os.clone(), os.crash(1), os.kill()] {
        let file = os.open(&path("f")).unwrap();
        file.read_at(0, &mut [0; 512]).unwrap();
        file.read_at(1024, &mut [0; 512]).unwrap();
        assert_eq!(file.read_at(500, &mut [0; 13]).unwrap_err().raw_os_error(), Some(5));
        assert_eq!(file.read_at(1000, &mut [0; 100]).unwrap_err().raw_os_error(), Some(5));
    }
}

#[test]
fn the_page_cache_hides_corruption_on_the_disk() {
    let os = MemOs::new();
    os.put(&path("f"), vec![0; 10]);
    assert!(os.flip_bit_on_disk(&path("f"), 8));
    assert!(!os.flip_bit_on_disk(&path("f"), 80) && !os.flip_bit_on_disk(&path("g"), 8));
    assert_eq!(read(&os, "f").unwrap(), [0; 10]);
    assert_eq!(read(&os.crash(1), "f").unwrap()[..3], [0, 1, 0]);
    os.open(&path("f")).unwrap().sync_and_drop_cache().unwrap();
    assert_eq!(read(&os, "f").unwrap()[..3], [0, 1, 0]);
}
