//! Tests of snapshots that are corrupt, crafted, or from another cluster.

use super::*;

/// Opens and verifies bytes as a file.
fn verify(bytes: &[u8]) -> Result<(), SnapshotError> {
    let os = MemOs::new();
    os.put(&path(20), bytes.to_vec());
    SnapshotFile::open(&os, &path(20), Some(CLUSTER))?.verify()
}

fn refused(bytes: &[u8]) -> String {
    let error = verify(bytes).expect_err("the snapshot is corrupt").to_string();
    assert!(!error.contains('\n'), "one line: {error}");
    error
}

/// Builds a snapshot of these blocks, with valid checksums. Each line of a block ends with a newline.
fn craft(blocks: &[(Vec<u8>, u64)], change: impl Fn(&mut End)) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut end = End { keys: 0, bytes: 0, blocks: Vec::new() };
    for ((lines, keys), block) in blocks.iter().zip(0..) {
        end.blocks.push(bytes.len() as u64);
        bytes.extend_from_slice(lines);
        bytes.extend(BlockEnd { block, keys: *keys, crc32c: crc32c::crc32c(lines) }.encode());
        end.keys = end.keys.wrapping_add(*keys);
    }
    end.bytes = bytes.len() as u64;
    change(&mut end);
    let (_, trailer) = Trailer::encode(end, crc32c::crc32c(&bytes));
    bytes.extend(trailer);
    bytes
}

/// A header line with `from` replaced by `to`.
fn header_line(from: &str, to: &str) -> Vec<u8> {
    let line = String::from_utf8(header(20, 2).encode()).unwrap();
    assert!(line.contains(from), "{line}");
    line.replace(from, to).into_bytes()
}

/// A file of two keys in two blocks whose header is changed.
fn with_header(from: &str, to: &str) -> Vec<u8> {
    let first = [header_line(from, to), b"{\"key\":\"a\"}\n".to_vec()].concat();
    craft(&[(first, 1), (b"{\"key\":\"b\"}\n".to_vec(), 1)], |_| {})
}

#[test]
fn every_flipped_bit_of_a_small_file_is_found() {
    let mut bytes = file_bytes(20, 12);
    verify(&bytes).unwrap();
    for bit in 0..bytes.len() * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        refused(&bytes);
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

#[test]
fn every_truncation_or_extension_of_a_small_file_is_detected() {
    let bytes = file_bytes(20, 12);
    for end in 0..bytes.len() {
        refused(&bytes[..end]);
    }
    refused(&[&bytes[..], b"\n"].concat());
    refused(&[&bytes[..], &bytes[..]].concat());
    for start in 1..bytes.len() {
        refused(&bytes[start..]);
    }
}

#[test]
fn streaming_a_corrupt_file_withholds_its_last_bytes() {
    let bytes = file_bytes(20, 30);
    for portion in [1, 100, bytes.len(), usize::MAX] {
        let os = MemOs::new();
        let mut whole = write(&os, 20, 30).into_bytes();
        let next = || Some(whole.next(portion).unwrap()).filter(|read| !read.is_empty());
        let read: Vec<_> = std::iter::from_fn(next).collect();
        assert_eq!(read.concat(), bytes);
        for bit in (0..bytes.len() as u64 * 8).step_by(89) {
            // The snapshot is corrupted only after it was opened.
            let mut corrupt = SnapshotFile::open(&os, &path(20), None).unwrap().into_bytes();
            os.flip_bit(&path(20), bit);
            let error = loop {
                match corrupt.next(portion) {
                    Ok(read) => assert!(!read.is_empty(), "bit {bit} was not noticed"),
                    Err(error) => break error,
                }
            };
            assert!(matches!(error, SnapshotError::Corrupt { .. }), "{error}");
            os.flip_bit(&path(20), bit);
        }
    }
}

#[test]
fn a_backup_records_its_time_and_version() {
    let stamp = BackupStamp { taken_at: "2026-12-22T15:43:04Z".to_owned(), version: "1.2.3".to_owned() };
    let plain = file_bytes(20, 30);
    let stamped = [plain.clone(), stamp.encode()].concat();
    let os = MemOs::new();
    os.put(&path(20), plain.clone());
    let id = snapshot_id(&os, 20);
    os.put(&path(20), stamped.clone());
    let file = SnapshotFile::open(&os, &path(20), Some(CLUSTER)).unwrap();
    // The backup stamp changes neither the snapshot's id nor its contents.
    assert_eq!((file.stamp(), file.id(), file.size_bytes()), (Some(&stamp), id, plain.len() as u64));
    assert_eq!(file.read_bytes(0, usize::MAX).unwrap(), plain);
    file.verify().unwrap();
    for bit in plain.len() * 8..stamped.len() * 8 {
        let mut bytes = stamped.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        refused(&bytes);
    }
    for end in plain.len() + 1..stamped.len() {
        refused(&stamped[..end]);
    }
    refused(&[stamped, stamp.encode()].concat());
}

#[test]
fn swapped_blocks_are_detected() {
    let bytes = file_bytes(20, 30);
    let os = MemOs::new();
    let file = write(&os, 20, 30);
    assert!(file.blocks() >= 3);
    let block_range = |block: usize| {
        let lines = file.read_block(block).unwrap().lines;
        let start = bytes.windows(lines.len()).position(|window| window == lines).unwrap();
        let length = bytes[start + lines.len()..].iter().position(|byte| *byte == b'\n').unwrap();
        (start, start + lines.len() + length + 1)
    };
    let one = block_range(1);
    let other = block_range(2);
    assert_eq!(one.1, other.0);
    let swapped =
        [&bytes[..one.0], &bytes[other.0..other.1], &bytes[one.0..one.1], &bytes[other.1..]].concat();
    refused(&swapped);
}

#[test]
fn inconsistent_files_with_valid_checksums_are_refused() {
    verify(&with_header("", "")).unwrap();
    let first = [header_line("", ""), b"{\"key\":\"a\"}\n".to_vec()].concat();
    let blocks = [(first, 1), (b"{\"key\":\"b\"}\n".to_vec(), 1)];
    let frame = |change: fn(&mut End)| refused(&craft(&blocks, change));
    let described = "/data/0000000000000014.db is corrupt: the trailer does not match the file's layout";
    assert_eq!(frame(|end| end.bytes += 1), described);
    assert_eq!(frame(|end| end.blocks.clear()), described);
    assert_eq!(frame(|end| end.blocks[0] = 1), described);
    assert_eq!(frame(|end| end.blocks.push(end.bytes)), described);
    assert_eq!(frame(|end| end.blocks.push(3)), described);
    assert_eq!(frame(|end| end.blocks.push(u64::MAX)), described);
    assert!(frame(|end| end.blocks[1] += 1).contains("the end of a block"));
    assert!(frame(|end| end.blocks[1] = 1).contains("the end of a block"));
    assert!(frame(|end| end.keys = 3).ends_with("the blocks contain 2 keys, but the trailer counts 3"));
    let wrong_count = [blocks[0].clone(), (blocks[1].0.clone(), u64::MAX)];
    assert!(refused(&craft(&wrong_count, |end| end.keys = 2)).contains("the blocks contain"));
    assert!(
        refused(&with_header("\"keys\":2", "\"keys\":3"))
            .ends_with("the header counts 3 keys, but the trailer counts 2")
    );
}

#[test]
fn an_invalid_header_is_refused() {
    let corrupt = |from: &str, to: &str| {
        let error = refused(&with_header(from, to));
        assert!(error.contains("is corrupt: "), "{error}");
        error
    };
    assert!(corrupt("\"format\":2", "\"format\":1").ends_with("an invalid format version"));
    corrupt("\"term\":3", "\"term\":0");
    corrupt("\"index\":20", "\"index\":0");
    corrupt("\"index\":20", "\"index\":9223372036854775808");
    corrupt("\"state_hash\":\"0", "\"state_hash\":\"+");
    corrupt("\"state_hash\":\"0", "\"state_hash\":\"");
    corrupt("\"cluster\":7,", "");
    corrupt("\"cluster\":7,", "\"cluster\": 7,");
    corrupt("\"voters\":[9]", "\"voters\":[]");
    assert!(corrupt("{\"index\":0", "{\"index\":21").contains("the configuration has index 21"));
    let long = with_header("\"n1\"", &format!("\"{}\"", "n".repeat(40_000)));
    assert!(refused(&long).ends_with("the snapshot header is missing"));
}

#[test]
fn a_newer_file_is_not_corrupt_and_names_the_required_version() {
    let newer = |bytes: &[u8], reason: &str| {
        let error = verify(bytes).unwrap_err();
        assert!(matches!(error, SnapshotError::Newer { .. }), "{error}");
        let path = "/data/0000000000000014.db was written by a newer version";
        assert_eq!(error.to_string(), format!("{path}: {reason}"));
    };
    let format = "the snapshot has format 3, but this version supports formats up to 2: use a newer lograft";
    newer(&with_header("\"format\":2", "\"format\":3"), format);
    newer(b"{\"format\":3,\"anything\":\"else", format);
    let error = verify(&with_header("\"cluster\":7,", "\"cluster\":7,\"zone\":1,")).unwrap_err();
    assert!(matches!(error, SnapshotError::Newer { .. }) && error.to_string().contains("`zone`"), "{error}");
    assert!(refused(b"{\"format\":99999999999999999999999}\n").contains("corrupt"));
    // A format number that was altered after writing is reported as corruption.
    let changed = String::from_utf8(file_bytes(20, 12)).unwrap().replace("\"format\":2", "\"format\":3");
    assert!(refused(changed.as_bytes()).contains("is corrupt: the checksum of block 0 is wrong"));
}

#[test]
fn a_file_from_another_cluster_is_refused() {
    let os = MemOs::new();
    write(&os, 20, 5);
    let open = |cluster| SnapshotFile::open(&os, &path(20), Some(ClusterId::new(cluster)));
    open(7).unwrap();
    let error = open(8).unwrap_err();
    assert_eq!(error.to_string(), "/data/0000000000000014.db belongs to cluster 7, but this is cluster 8");
    assert!(matches!(error, SnapshotError::Foreign { .. }));
}

#[test]
fn a_bad_sector_is_an_error_and_an_older_file_is_used() {
    let whole = file_bytes(20, 30);
    for sector in 0..whole.len().div_ceil(512) as u64 {
        let os = MemOs::new();
        write(&os, 10, 5);
        write(&os, 20, 30);
        assert!(os.fail_reading(&path(20), sector * 512..(sector + 1) * 512));
        let (found, refused) = newest(&os);
        assert_eq!(found.unwrap().id().index, index(10), "sector {sector}");
        let [SnapshotError::Io { action: "read", path: refused, .. }] = &refused[..] else {
            panic!("sector {sector}: {refused:?}");
        };
        assert_eq!(*refused, path(20));
        assert_eq!(list(&os, dir()).unwrap(), [20, 10].map(index), "the refused file stays");
    }
}

#[test]
fn corrupt_files_are_skipped_for_the_newest_valid_one() {
    let os = MemOs::new();
    assert!(newest(&os).0.is_none());
    for number in [10, 20, 30, 40] {
        write(&os, number, number);
    }
    os.flip_bit(&path(40), 900);
    // A copy under another name, and names that are not ours.
    os.put(&path(50), os.contents(&path(30)).unwrap());
    os.put(&dir().join("30.db"), b"x".to_vec());
    os.put(&dir().join("000000000000003C.db"), b"x".to_vec());
    let newest = open_newest(&os, dir(), CLUSTER, |file| {
        file.verify()?;
        if file.id().index == index(30) {
            Err(file.corrupt("a line is of an unknown type"))
        } else {
            Ok("loaded")
        }
    });
    let Newest { found, refused } = newest.unwrap();
    let (file, loaded) = found.unwrap();
    assert_eq!((file.id().index, loaded), (index(20), "loaded"));
    let messages: Vec<String> = refused.iter().map(ToString::to_string).collect();
    assert_eq!(messages.len(), 3);
    assert!(
        messages[0].ends_with(
            "0000000000000032.db is corrupt: the file name does not match the snapshot's index 30"
        ),
        "{messages:?}"
    );
    assert!(messages[1].contains("0000000000000028.db is corrupt: "), "{messages:?}");
    assert!(
        messages[2].ends_with("000000000000001e.db is corrupt: a line is of an unknown type"),
        "{messages:?}"
    );
    assert_eq!(list(&os, dir()).unwrap(), [50, 40, 30, 20, 10].map(index));
}

#[test]
fn an_open_file_stays_readable_after_removal() {
    let os = MemOs::new();
    let file = write(&os, 20, 30);
    let other = file.clone();
    // Files newer than all in the list stay: they may have been installed since it was made.
    prune(&os, dir(), &[index(19)]).unwrap();
    assert_eq!(names(&os).len(), 1);
    prune(&os, dir(), &[index(21)]).unwrap();
    assert!(names(&os).is_empty());
    other.verify().unwrap();
    assert_eq!(file.read_bytes(0, usize::MAX).unwrap(), file_bytes(20, 30));
}

#[test]
fn an_encoder_does_not_care_how_lines_are_grouped() {
    let encode = |groups: &[&str]| {
        let mut encoder = SnapshotStream::with_blocks(header(20, 3), Box::new(|_| Ok(())), 1);
        let mut out = Vec::new();
        encoder.begin(&mut out);
        groups.iter().for_each(|lines| encoder.add_lines(lines.as_bytes(), &mut out));
        let id = encoder.end(&mut out);
        assert_eq!(encoder.bytes(), out.len() as u64);
        (out, id)
    };
    let [a, b, c] = ["{\"key\":\"a\"}\n", "{\"key\":\"b\"}\n", "{\"key64\":\"/w==\"}\n"];
    let one = encode(&[&[a, b, c].concat()]);
    assert_eq!(encode(&[a, b, c]), one);
    assert_eq!(encode(&[a, &[b, c].concat()]), one);
    verify(&one.0).unwrap();
}
