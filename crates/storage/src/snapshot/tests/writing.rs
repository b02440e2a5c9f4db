//! Tests of the written format, and that no snapshot is used before it was read back from the disk.

use super::*;

#[test]
fn a_file_has_a_fixed_form() {
    let os = MemOs::new();
    let file = write(&os, 20, 9);
    let bytes = os.contents(&path(20)).unwrap();
    let all = state_lines(20, 9).concat();
    let text = String::from_utf8(bytes.clone()).unwrap();
    let header = concat!(
        r#"{"format":2,"cluster":7,"index":20,"term":3,"revision":21,"state_hash":"00000000000000140000000000000005","#,
        r#""configuration":{"index":0,"feature_level":0,"voters":[9],"outgoing":[],"learners":[],"members":[{"id":9,"#,
        r#""name":"n1","peer_urls":["http://n1:2380"],"client_urls":[],"incarnation":0,"added_index":0,"#,
        r#""feature_level":0}]},"keys":9}"#,
        "\n"
    );
    let first = header.len() + 60 * 4;
    let (first_lines, second_lines) = all.split_at(text[header.len()..].find("{\"block\":0").unwrap());
    let crc_0 = crc32c::crc32c(format!("{header}{first_lines}").as_bytes());
    let crc_1 = crc32c::crc32c(second_lines.as_bytes());
    let keys_0 = first_lines.lines().count();
    let end_0 = format!("{{\"block\":0,\"keys\":{keys_0},\"crc32c\":{crc_0}}}\n");
    let end_1 = format!("{{\"block\":1,\"keys\":{},\"crc32c\":{crc_1}}}\n", 9 - keys_0);
    let before = format!("{header}{first_lines}{end_0}{second_lines}{end_1}");
    let second = header.len() + first_lines.len() + end_0.len();
    let covered =
        format!("{before}{{\"end\":{{\"keys\":9,\"bytes\":{},\"blocks\":[0,{second}]}}", before.len());
    let crc = crc32c::crc32c(covered.as_bytes());
    assert_eq!(text, format!("{covered},\"crc32c\":{crc}}}\n"));
    assert!(header.len() + first_lines.len() >= 600 && first < 700, "the first block ended in time");
    assert_eq!(file.id(), SnapshotId { index: index(20), crc32c: crc });
    assert_eq!((file.size_bytes(), file.blocks()), (bytes.len() as u64, 2));
    assert_eq!((file.header(), file.path()), (&super::header(20, 9), &*path(20)));
    let blocks: Vec<_> = (0..2).map(|block| file.read_block(block).unwrap()).collect();
    assert_eq!(blocks[0], SnapshotBlock { lines: first_lines.into(), keys: keys_0 as u64 });
    assert_eq!(blocks[1], SnapshotBlock { lines: second_lines.into(), keys: 9 - keys_0 as u64 });
    assert_eq!(file.read_bytes(0, usize::MAX).unwrap(), bytes);
    assert_eq!(file.read_bytes(5, 3).unwrap(), bytes[5..8]);
    assert!(file.read_bytes(u64::MAX, 3).unwrap().is_empty());
}

#[test]
fn the_file_does_not_depend_on_how_lines_are_chunked() {
    let expected = file_bytes(20, 40);
    for portion in [1, 2, 13, 100] {
        let os = MemOs::new();
        let lines = lines(state_lines(20, 40), portion);
        let writer = SnapshotWriter::new(
            os.clone(),
            dir(),
            SnapshotStream::with_blocks(header(20, 40), lines, BLOCK_BYTES),
            accept_all(),
        );
        finish(writer).unwrap();
        assert_eq!(os.contents(&path(20)).unwrap(), expected, "{portion} lines at a time");
    }
}

#[test]
fn an_empty_state_has_one_block() {
    let os = MemOs::new();
    let file = write(&os, 1, 0);
    assert_eq!(file.blocks(), 1);
    assert_eq!(file.read_block(0).unwrap(), SnapshotBlock { lines: Vec::new(), keys: 0 });
    assert_eq!(newest(&os).0.unwrap().id(), file.id());
}

#[test]
fn a_large_file_goes_to_the_disk_as_it_grows_and_has_blocks_of_a_mebibyte() {
    let os = MemOs::new();
    let all: Vec<String> = (0..9000)
        .map(|key| format!("{{\"key\":\"{key:04}\",\"value\":\"{}\"}}\n", "v".repeat(1000)))
        .collect();
    let total = all.concat().len() as u64;
    let mut writer = SnapshotWriter::new(
        os.clone(),
        dir(),
        SnapshotStream::new(header(20, 9000), lines(all, 64)),
        accept_all(),
    );
    let mut steps = 0;
    let file = loop {
        let before = os.counts();
        let progress = writer.step().unwrap();
        steps += 1;
        match progress {
            Progress::More { .. } => {
                assert!(os.counts().changes() <= before.changes() + 1, "one change of the disk a step");
            }
            Progress::Done(file) => break file,
        }
    };
    assert!(writer.written_bytes() > total && steps > 9000 / 64 + 9);
    assert!(os.counts().flushes >= total / (512 << 10), "it is synced as it grows");
    assert_eq!(file.blocks() as u64, total.div_ceil((1 << 20) + 500), "blocks of a mebibyte");
    file.verify().unwrap();
}

#[test]
fn a_file_that_fails_read_back_is_never_renamed() {
    // Flip a bit right after the sync, on the disk only: the page cache still shows what was written.
    let total = file_bytes(20, 30).len() as u64;
    for bit in (0..total * 8).step_by(97) {
        let os = MemOs::new();
        write(&os, 10, 5);
        let mut writer = writer(&os, 20, 30);
        let temporary = files::temporary_path(&path(20));
        let mut flipped = false;
        let error = loop {
            match writer.step() {
                Ok(Progress::More { .. }) if !flipped && writer.written_bytes() == total => {
                    if os.unflushed().pages.is_empty() {
                        flipped = os.flip_bit_on_disk(&temporary, bit);
                    }
                }
                Ok(Progress::More { .. }) => {}
                Ok(Progress::Done(_)) => panic!("bit {bit} was not noticed"),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, SnapshotError::Corrupt { .. } | SnapshotError::Newer { .. }), "{error}");
        writer.abort().unwrap();
        assert_eq!(names(&os), [path(10).file_name().unwrap().to_str().unwrap()]);
    }
}

#[test]
fn a_file_that_does_not_match_the_state_is_never_renamed() {
    // The check sees every block once, in order, and then the end. Rejecting any of them prevents the rename.
    let blocks = write(&MemOs::new(), 20, 30).blocks();
    assert!(blocks >= 3);
    for refused in 0..=blocks {
        let os = MemOs::new();
        let mut seen = 0;
        write(&os, 10, 5);
        let check: CheckLines<MemOs> = Box::new(move |file, block| {
            assert_eq!(block, (seen < blocks).then(|| file.read_block(seen).unwrap()));
            seen += 1;
            if seen > refused { Err(file.corrupt("a line is missing")) } else { Ok(()) }
        });
        let lines = lines(state_lines(20, 30), 7);
        let mut writer = SnapshotWriter::new(
            os.clone(),
            dir(),
            SnapshotStream::with_blocks(header(20, 30), lines, BLOCK_BYTES),
            check,
        );
        let error = loop {
            match writer.step() {
                Ok(Progress::More { .. }) => {}
                Ok(Progress::Done(_)) => panic!("the refusal of part {refused} was ignored"),
                Err(error) => break error,
            }
        };
        assert!(error.to_string().ends_with("a line is missing"), "{error}");
        writer.abort().unwrap();
        assert_eq!(list(&os, dir()).unwrap(), [index(10)]);
    }
}

#[test]
fn a_file_of_many_blocks_is_read_like_any_other() {
    // The trailer lists all blocks, so here it is longer than the first read at the end of the file.
    let os = MemOs::new();
    let keys = 2500;
    let writer = |lines, portion| {
        let lines = crate::snapshot::tests::writing::lines(lines, portion);
        SnapshotWriter::new(
            os.clone(),
            dir(),
            SnapshotStream::with_blocks(header(20, keys), lines, 100),
            accept_all(),
        )
    };
    let all = state_lines(20, keys);
    let file = finish(writer(all.clone(), 7)).unwrap();
    assert!(file.blocks() > 1000, "{}", file.blocks());
    let read = (0..file.blocks()).flat_map(|block| file.read_block(block).unwrap().lines);
    assert!(read.eq(all.concat().into_bytes()));
    assert_eq!(newest(&os).0.unwrap().id(), file.id());
}

#[test]
fn a_file_with_a_failed_sync_or_a_lost_page_is_never_renamed() {
    let mut failed = 0;
    for after in 0.. {
        let os = MemOs::new();
        os.fail_flush(after, 0b101);
        let mut writer = writer(&os, 20, 30);
        let mut result = writer.step();
        while let Ok(Progress::More { .. }) = result {
            result = writer.step();
        }
        if os.heal_flushes() {
            break;
        }
        failed += 1;
        assert!(matches!(result, Err(SnapshotError::Io { action: "sync", .. })), "{result:?}");
        assert!(newest(&os.crash(after)).0.is_none());
        writer.abort().unwrap();
        assert!(names(&os).is_empty());
    }
    assert_eq!(failed, 2, "the sync of what was written, and the one before it is read back");
}

#[test]
fn a_full_disk_at_each_step_is_reported_and_leaves_nothing() {
    let total = file_bytes(20, 30).len() as u64;
    for free_bytes in (0..total).step_by(50) {
        let os = MemOs::new();
        write(&os, 10, 5);
        os.set_free_bytes(free_bytes);
        let mut writer = writer(&os, 20, 30);
        let error = loop {
            match writer.step() {
                Ok(Progress::More { .. }) => {}
                Ok(Progress::Done(_)) => panic!("the snapshot should not fit on the disk"),
                Err(error) => break error,
            }
        };
        assert!(error.is_disk_full(), "{error}");
        assert_eq!(newest(&os).0.unwrap().id().index, index(10), "the older file is as it was");
        writer.abort().unwrap();
        assert_eq!(os.free_bytes(dir()).unwrap(), free_bytes, "the space is free again");
        assert_eq!(list(&os, dir()).unwrap(), [index(10)]);
        os.set_free_bytes(total);
        write(&os, 20, 30);
    }
}

#[test]
fn a_file_of_the_same_index_is_replaced() {
    let os = MemOs::new();
    write(&os, 20, 30);
    os.flip_bit(&path(20), 4000);
    assert!(newest(&os).0.is_none());
    let file = write(&os, 20, 30);
    assert_eq!(newest(&os).0.unwrap().id(), file.id());
    assert_eq!(os.contents(&path(20)).unwrap(), file_bytes(20, 30));
}

#[test]
#[should_panic(expected = "the header's key count must match the state")]
fn a_wrong_key_count_in_the_header_panics() {
    let lines = lines(state_lines(20, 9), 4);
    let _ = finish(SnapshotWriter::new(
        MemOs::new(),
        dir(),
        SnapshotStream::new(header(20, 8), lines),
        accept_all(),
    ));
}

#[test]
fn an_error_reading_the_state_fails_the_writer() {
    let os = MemOs::new();
    let lines: Lines = Box::new(|_| {
        Err(SnapshotError::Corrupt { path: PathBuf::from("backup"), reason: "gone".to_owned() })
    });
    let mut writer =
        SnapshotWriter::new(os.clone(), dir(), SnapshotStream::new(header(20, 8), lines), accept_all());
    writer.step().unwrap();
    assert_eq!(writer.step().unwrap_err().to_string(), "backup is corrupt: gone");
    writer.abort().unwrap();
    assert!(names(&os).is_empty());
}
