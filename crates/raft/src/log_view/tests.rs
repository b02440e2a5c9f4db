use proptest::prelude::*;

use lograft_types::NodeId;

use super::*;

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

fn entry(term: u64, index: u64) -> EntryMeta {
    EntryMeta { id: id(term, index), size_bytes: 10 }
}

/// A configuration with this one voter.
fn voter(node: u64) -> Configuration {
    Configuration::new([NodeId::new(node)])
}

/// Builds a log whose entries follow the log start 5@2, with node 1 as the only voter.
fn log(terms: &[u64]) -> LogView {
    LogView::new(
        id(2, 5),
        [(LogIndex::new(3), voter(1))],
        terms.iter().zip(6..).map(|(&term, index)| entry(term, index)),
    )
}

#[test]
fn an_index_outside_the_log_has_no_term() {
    let log = log(&[2, 3, 3]);
    let terms: Vec<_> = (4..=9).map(|index| log.term_at(LogIndex::new(index)).map(Term::get)).collect();
    assert_eq!(terms, [Err(NoTerm::Compacted), Ok(2), Ok(2), Ok(3), Ok(3), Err(NoTerm::Unavailable)]);
    let empty = LogView::new(EntryId::ORIGIN, [(LogIndex::ZERO, voter(1))], []);
    assert_eq!(empty.term_at(LogIndex::ZERO), Ok(Term::ZERO), "the origin, and nothing else, has term 0");
    assert_eq!(empty.last(), EntryId::ORIGIN);
}

#[test]
fn the_last_entry_up_to_a_term_is_found_from_the_term_runs() {
    let log = log(&[2, 4, 4, 6]);
    let cases = [(6, 9, id(6, 9)), (6, 99, id(6, 9)), (5, 9, id(4, 8)), (4, 7, id(4, 7)), (3, 9, id(2, 6))];
    for (term, index, expected) in cases {
        assert_eq!(log.last_at_most(Term::new(term), LogIndex::new(index)), Some(expected));
    }
    assert_eq!(log.last_at_most(Term::new(2), LogIndex::new(5)), Some(log.log_start()));
    assert_eq!(log.last_at_most(Term::new(1), LogIndex::new(9)), None, "even the log start has a later term");
    assert_eq!(log.last_at_most(Term::new(9), LogIndex::new(4)), None, "the entry is compacted");
}

#[test]
fn batches_respect_the_entry_and_byte_limits() {
    let log = log(&[2, 3, 3, 4]);
    let indexes = |first, entries, bytes| {
        let entries = log.entries(LogIndex::new(first), entries, bytes);
        entries.into_iter().map(|entry| (entry.id.index.get(), entry.id.term.get())).collect::<Vec<_>>()
    };
    assert_eq!(indexes(6, 9, 99), [(6, 2), (7, 3), (8, 3), (9, 4)]);
    assert_eq!(indexes(8, 9, 99), [(8, 3), (9, 4)]);
    assert_eq!(indexes(6, 2, 99), [(6, 2), (7, 3)]);
    assert_eq!(indexes(7, 9, 25), [(7, 3), (8, 3)]);
    assert_eq!(indexes(9, 9, 1), [(9, 4)], "a large entry is still sent, alone");
    assert_eq!(indexes(10, 9, 99), []);
}

#[test]
fn a_flush_does_not_cover_entries_that_replaced_its_own() {
    let mut log = log(&[]);
    for index in 6..=8 {
        log.append(entry(3, index), WriteSeq::new(1));
    }
    log.truncate(LogIndex::new(7));
    log.append(entry(4, 7), WriteSeq::new(2));
    assert_eq!(log.durable_with(LogIndex::new(6)), WriteSeq::new(1));
    assert_eq!(log.durable_with(LogIndex::new(7)), WriteSeq::new(2));
    log.persist(WriteSeq::new(1));
    assert_eq!(log.persisted(), LogIndex::new(6));
    log.persist(WriteSeq::new(2));
    assert_eq!(log.persisted(), LogIndex::new(7));
    assert_eq!(log.durable_with(LogIndex::new(7)), WriteSeq::ZERO);
}

#[test]
fn a_dropped_prefix_leaves_the_log_start_and_no_other_term() {
    let mut log = log(&[2, 3, 3, 4, 4]);
    log.compact(LogIndex::new(7));
    assert_eq!(log.log_start(), id(3, 7));
    assert_eq!(log.term_at(LogIndex::new(6)), Err(NoTerm::Compacted));
    assert_eq!(log.entries(LogIndex::new(8), 9, 99), [entry(3, 8), entry(4, 9), entry(4, 10)]);
    log.compact(LogIndex::new(6));
    assert_eq!(log.log_start(), id(3, 7), "the log start never decreases");
    log.compact(LogIndex::new(10));
    assert_eq!((log.log_start(), log.last(), log.persisted()), (id(4, 10), id(4, 10), LogIndex::new(10)));
    log.append(entry(4, 11), WriteSeq::new(1));
    assert_eq!(log.entries(LogIndex::new(11), 9, 99), [entry(4, 11)]);
}

#[test]
#[should_panic(expected = "entry 6 cannot be compacted: it is not durable yet")]
fn compacting_an_entry_that_is_not_durable_panics() {
    let mut log = log(&[]);
    log.append(entry(2, 6), WriteSeq::new(1));
    log.compact(LogIndex::new(6));
}

#[test]
fn after_a_reset_nothing_is_durable_until_the_reset_is_flushed() {
    let mut log = log(&[2, 3]);
    log.append(entry(3, 8), WriteSeq::new(1));
    log.reset(id(4, 20), (LogIndex::new(20), voter(2)), WriteSeq::new(2));
    log.append(entry(5, 21), WriteSeq::new(3));
    assert_eq!((log.log_start(), log.last(), log.persisted()), (id(4, 20), id(5, 21), LogIndex::ZERO));
    let depends_on = [3, 20, 21].map(|index| log.durable_with(LogIndex::new(index)).get());
    assert_eq!(depends_on, [2, 2, 3], "entries in the snapshot depend on the log reset");
    log.persist(WriteSeq::new(1));
    assert_eq!(log.persisted(), LogIndex::ZERO, "the older flush was of the older log");
    log.persist(WriteSeq::new(2));
    assert_eq!(log.persisted(), LogIndex::new(20));
    log.truncate(LogIndex::new(21));
    assert_eq!((log.last(), log.persisted()), (id(4, 20), LogIndex::new(20)));
}

#[test]
fn a_configuration_takes_effect_at_its_entry_and_is_truncated_with_it() {
    let mut log = log(&[2, 2]);
    for (index, node) in [(8, 2), (9, 3)] {
        log.append(entry(3, index), WriteSeq::new(1));
        log.append_configuration(LogIndex::new(index), voter(node));
    }
    assert_eq!(log.configuration(), &voter(3), "a configuration takes effect when appended");
    let at =
        |log: &LogView, index| log.configuration_at(LogIndex::new(index)).map(|(_, known)| known.clone());
    let known = [2, 3, 7, 8, 9, 10].map(|index| at(&log, index));
    let [one, two, three] = [1, 2, 3].map(|node| Some(voter(node)));
    assert_eq!(known, [None, one.clone(), one, two.clone(), three.clone(), three]);
    log.truncate(LogIndex::new(9));
    assert_eq!(log.configuration(), &voter(2));
    log.persist(WriteSeq::new(1));
    log.compact(LogIndex::new(8));
    assert_eq!([7, 8].map(|index| at(&log, index)), [None, two]);
    log.install_configuration(LogIndex::new(8), (LogIndex::new(7), voter(4)));
    assert_eq!(log.configuration(), &voter(4), "the snapshot's configuration replaces earlier ones");
    log.append(entry(3, 9), WriteSeq::new(2));
    log.append_configuration(LogIndex::new(9), voter(5));
    log.install_configuration(LogIndex::new(8), (LogIndex::new(8), voter(6)));
    assert_eq!((at(&log, 8), log.configuration()), (Some(voter(6)), &voter(5)));
    log.reset(id(3, 30), (LogIndex::new(30), voter(7)), WriteSeq::new(3));
    assert_eq!((at(&log, 29), log.configuration()), (None, &voter(7)));
}

#[test]
#[should_panic(expected = "cannot truncate the first, committed configuration")]
fn the_first_configuration_is_not_dropped() {
    let entries = [entry(2, 6), entry(2, 7)];
    LogView::new(id(2, 5), [(LogIndex::new(6), voter(1))], entries).truncate(LogIndex::new(6));
}

/// An operation on the log or its disk.
#[derive(Clone, Debug)]
enum Operation {
    Append(u64),
    ReplaceFrom(u64, u64),
    Flush(u64),
    Compact(u64),
    Reset(u64),
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        3 => (1_u64..4).prop_map(Operation::Append),
        3 => (0_u64..8, 1_u64..4).prop_map(|(back, count)| Operation::ReplaceFrom(back, count)),
        3 => (0_u64..4).prop_map(Operation::Flush),
        2 => (0_u64..4).prop_map(Operation::Compact),
        1 => (0_u64..4).prop_map(Operation::Reset),
    ]
}

/// Returns the configuration that an entry holds, if any. Every third entry holds one.
fn held_by(entry: EntryId) -> Option<Configuration> {
    entry.index.get().is_multiple_of(3).then(|| voter(1000 * entry.term.get() + entry.index.get()))
}

/// A reference model of the log: the term of every entry, and the write that appended it.
struct Model {
    entries: Vec<(u64, u64)>,
    /// The number of entries compacted from the front.
    start: usize,
    /// The write that set the log start.
    start_write: u64,
    /// The configuration in force at the log start.
    configuration: Configuration,
    write: u64,
    flushed: u64,
}

impl Model {
    fn id(&self, index: usize) -> EntryId {
        index.checked_sub(1).map_or(EntryId::ORIGIN, |position| id(self.entries[position].0, index as u64))
    }

    fn durable(&self) -> usize {
        if self.start_write > self.flushed {
            return 0;
        }
        let kept = self.entries[self.start..].iter();
        self.start + kept.take_while(|&&(_, write)| write <= self.flushed).count()
    }

    fn configuration_at(&self, index: usize) -> Configuration {
        let held = (self.start + 1..=index).rev().find_map(|index| held_by(self.id(index)));
        held.unwrap_or_else(|| self.configuration.clone())
    }

    fn append(&mut self, log: &mut LogView, term: u64, count: u64) {
        self.write += 1;
        for _ in 0..count {
            self.entries.push((term, self.write));
            let id = self.id(self.entries.len());
            log.append(EntryMeta { id, size_bytes: 10 }, WriteSeq::new(self.write));
            if let Some(configuration) = held_by(id) {
                log.append_configuration(id.index, configuration);
            }
        }
    }

    fn compact(&mut self, through: usize) {
        if through > self.start {
            self.configuration = self.configuration_at(through);
            self.start = through;
        }
    }

    fn reset(&mut self, start: EntryId, configuration: Configuration) {
        let index = usize::try_from(start.index.get()).unwrap();
        self.write += 1;
        self.entries = vec![(start.term.get(), self.write); index];
        *self = Self { start: index, start_write: self.write, configuration, ..std::mem::take(self) };
    }

    fn check(&self, log: &LogView) -> Result<(), TestCaseError> {
        prop_assert_eq!(log.last(), self.id(self.entries.len()));
        prop_assert_eq!(log.log_start(), self.id(self.start));
        prop_assert_eq!(log.persisted().get(), self.durable() as u64);
        for index in 0..=self.entries.len() {
            let at = LogIndex::new(index as u64);
            let depends_on = self.entries[self.start..index.max(self.start)].last();
            let write = depends_on.map_or(self.start_write, |&(_, write)| write);
            prop_assert_eq!(
                log.durable_with(at).get(),
                if index == 0 || write <= self.flushed { 0 } else { write }
            );
            if index < self.start {
                prop_assert_eq!(log.term_at(at), Err(NoTerm::Compacted));
            } else {
                prop_assert_eq!(log.term_at(at), Ok(self.id(index).term));
                let configuration = self.configuration_at(index);
                prop_assert_eq!(log.configuration_at(at).map(|(_, known)| known), Some(&configuration));
            }
        }
        let all = log.entries(log.log_start().index.next(), usize::MAX, usize::MAX);
        let expected = (self.start + 1..=self.entries.len()).map(|index| self.id(index));
        prop_assert!(all.iter().map(|entry| entry.id).eq(expected));
        Ok(())
    }
}

impl Default for Model {
    fn default() -> Self {
        Self { entries: vec![], start: 0, start_write: 0, configuration: voter(1), write: 0, flushed: 0 }
    }
}

proptest! {
    /// Compares the log with a reference model that records which write appended each entry.
    #[test]
    fn the_log_view_matches_a_reference_model(operations in prop::collection::vec(operation(), 0..40)) {
        let mut log = LogView::new(EntryId::ORIGIN, [(LogIndex::ZERO, voter(1))], []);
        let mut model = Model::default();
        let mut term = 1_u64;
        for operation in operations {
            match operation {
                Operation::Append(count) => model.append(&mut log, term, count),
                Operation::ReplaceFrom(back, count) => {
                    let keep = model.entries.len().saturating_sub(usize::try_from(back).unwrap());
                    let keep = keep.max(model.start);
                    if keep < model.entries.len() {
                        log.truncate(LogIndex::new(keep as u64 + 1));
                        model.entries.truncate(keep);
                    }
                    term += 1;
                    model.append(&mut log, term, count);
                }
                Operation::Flush(behind) => {
                    model.flushed = model.flushed.max(model.write.saturating_sub(behind));
                    log.persist(WriteSeq::new(model.flushed));
                }
                Operation::Compact(behind) => {
                    let through = model.durable().saturating_sub(usize::try_from(behind).unwrap());
                    log.compact(LogIndex::new(through as u64));
                    model.compact(through);
                }
                Operation::Reset(past) => {
                    term += 1;
                    let start = id(term, model.entries.len() as u64 + past);
                    if start.index > LogIndex::ZERO {
                        model.reset(start, voter(7000 + term));
                        log.reset(start, (start.index, voter(7000 + term)), WriteSeq::new(model.write));
                    }
                }
            }
            model.check(&log)?;
        }
    }
}
