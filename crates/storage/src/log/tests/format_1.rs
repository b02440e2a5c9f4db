//! A log that format 1 wrote: about 4000 entries, a suffix replaced across a roll, a torn tail.

use lograft_os::ReadFile as _;
use lograft_types::ClusterId;

use super::*;

const OLD: Identity = Identity {
    cluster: ClusterId::new(7_314_159_265_358_979_323),
    node: NodeId::new(2_718_281_828_459_045_235),
};

/// The fixture on a simulated disk.
fn old_log() -> MemOs {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/format-1");
    let os = MemOs::new();
    for name in RealOs.list(&fixture).unwrap() {
        let file = RealOs.open(&fixture.join(&name)).unwrap();
        let mut bytes = vec![0; usize::try_from(file.size_bytes().unwrap()).unwrap()];
        file.read_at(0, &mut bytes).unwrap();
        os.put(&dir().join(name), bytes);
    }
    os
}

fn reopen(os: &MemOs) -> (Log<MemOs>, RecoveredLog) {
    let options = LogOptions { min_segment_bytes: 64 << 10, max_segment_bytes: 128 << 10, ..SMALL };
    Log::open(os.clone(), dir(), OLD, options, EntryId::ORIGIN).unwrap()
}

#[test]
fn what_format_1_wrote_is_read_and_gone_on_with() {
    let os = old_log();
    let (mut log, recovered) = reopen(&os);
    let id = |index, term| EntryId::new(Term::new(term), LogIndex::new(index));
    assert_eq!((recovered.log_start, log.last()), (EntryId::ORIGIN, id(4000, 3)));
    assert_eq!(recovered.hard_state, HardState { term: Term::new(3), vote: Some(OLD.node) });
    assert_eq!(recovered.committed, LogIndex::ZERO, "format 1 did not tell what is committed");
    assert!(recovered.repaired.is_some(), "the tail is torn");
    let said = |index: usize| String::from_utf8(recovered.replay[index - 1].payload.to_vec()).unwrap();
    assert!(said(1500).contains("first 1500") && said(1600).contains("lost 1600"));
    assert!(said(1602).contains("kept 1602") && said(4000).contains("kept 4000"));
    assert_eq!(all(&log, EntryId::ORIGIN), recovered.replay);

    // From here on, records of format 2 follow those of format 1, also in the same segment.
    let next = (4001..=6000).map(|index| entry(index, 4, &[b'n'; 100])).collect();
    log.append_write(&LogWrite { committed: LogIndex::new(3000), ..write(1, Some(hard_state(4, 1)), next) })
        .unwrap();
    log.write_sync_marker().unwrap();
    for seed in 0..4 {
        let (log, recovered) = reopen(&os.crash(seed));
        assert_eq!((log.last(), recovered.committed), (id(6000, 4), LogIndex::new(3000)));
        assert_eq!(recovered.repaired, None);
    }
    // And it is compacted like any other.
    log.compact(LogIndex::new(2500));
    let mut removal = log.take_removal().unwrap();
    removal.run().unwrap();
    let options = LogOptions { min_segment_bytes: 64 << 10, max_segment_bytes: 128 << 10, ..SMALL };
    let (_, recovered) = Log::open(os.crash(9), dir(), OLD, options, id(2500, 3)).unwrap();
    assert_eq!(recovered.replay.len(), 3500);
}

#[test]
fn power_cuts_while_a_log_of_format_1_is_taken_over_change_nothing_of_it() {
    let os = old_log();
    os.record();
    let (_, whole) = reopen(&os);
    let changes = os.take_recorded();
    assert!(changes.len() > 5, "the tail is cut and a marker is written: {} changes", changes.len());
    for (seed, change) in (0..).zip(&changes) {
        let (_, recovered) = reopen(&change.after.crash(seed));
        // Only `repaired` may differ: the tail may be cut already.
        assert_eq!(RecoveredLog { repaired: whole.repaired.clone(), ..recovered }, whole, "after {change}");
    }
}
