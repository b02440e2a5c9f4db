//! Verifies the values of the keys after a benchmark run.
//!
//! A write is acknowledged with its revision, so the highest revision identifies a key's last acknowledged write, even
//! with concurrent writers. Only a write with an unknown outcome may have overwritten it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::KeyContent;
use lograft_client::{Error, Outcome};

/// The maximum number of findings kept as text.
const MAX_FINDINGS: usize = 5;

/// The writes of a run, by key.
#[derive(Debug)]
pub(super) struct Ledger(Mutex<Writes>);

#[derive(Debug)]
struct Writes {
    /// The last acknowledged write of each key; revision 0: none. The kernel allocates the pages lazily.
    acknowledged: Vec<Write>,
    /// The sequence numbers of the writes with an unknown outcome.
    unknown: BTreeMap<u64, Vec<u64>>,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    revision: u64,
    sequence: u64,
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct CheckReport {
    /// How many keys were read.
    pub keys: u64,
    /// The number of keys with a wrong or missing value.
    pub wrong: u64,
    /// How many keys could not be read.
    pub unread: u64,
    /// Descriptions of the first few wrong or unreadable keys.
    pub findings: Vec<String>,
}

impl Ledger {
    /// A ledger for this many keys, none of them written yet.
    pub(super) fn new(keys: u64) -> Self {
        let keys = usize::try_from(keys).expect("the key count should fit in usize");
        let acknowledged = vec![Write { revision: 0, sequence: 0 }; keys];
        Self(Mutex::new(Writes { acknowledged, unknown: BTreeMap::new() }))
    }

    pub(super) fn keys(&self) -> u64 {
        self.writes().acknowledged.len() as u64
    }

    /// Records the outcome of a write.
    pub(super) fn record_write(&self, key: u64, sequence: u64, written: &Result<u64, Error>) {
        let mut writes = self.writes();
        match written {
            Ok(revision) => {
                let last = &mut writes.acknowledged[key as usize];
                if *revision > last.revision {
                    *last = Write { revision: *revision, sequence };
                }
            }
            Err(error) => match error.outcome() {
                Outcome::Unknown => writes.unknown.entry(key).or_default().push(sequence),
                Outcome::NotApplied => {}
            },
        }
    }

    /// Whether a write of the key was acknowledged. The check skips other keys: their values may be older than the
    /// load.
    pub(super) fn is_checked(&self, key: u64) -> bool {
        self.writes().acknowledged[key as usize].revision > 0
    }

    /// Checks the result of a linearizable read after the run against the recorded writes.
    pub(super) fn verify(
        &self,
        key: u64,
        found: Option<&KeyContent>,
        value: impl Fn(u64) -> String,
    ) -> Result<(), String> {
        let (last, unknown) = {
            let writes = self.writes();
            (writes.acknowledged[key as usize], writes.unknown.get(&key).cloned().unwrap_or_default())
        };
        let Some(found) = found else {
            return Err(format!(
                "has no value: the acknowledged write at revision {} is lost",
                last.revision
            ));
        };
        if found.mod_revision < last.revision {
            return Err(format!(
                "is at revision {}: the acknowledged write at revision {} is lost",
                found.mod_revision, last.revision
            ));
        }
        if found.mod_revision == last.revision {
            let is_correct = found.value == value(last.sequence);
            return if is_correct {
                Ok(())
            } else {
                Err(format!("has the wrong value at revision {}", last.revision))
            };
        }
        if unknown.into_iter().any(|sequence| found.value == value(sequence)) {
            return Ok(());
        }
        Err(format!(
            "has an unexpected value at revision {}: it matches no acknowledged or possibly applied write",
            found.mod_revision
        ))
    }

    fn writes(&self) -> MutexGuard<'_, Writes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CheckReport {
    /// Counts a key as correct, wrong or unreadable.
    pub(super) fn count(&mut self, key: &str, read: Result<Result<(), String>, Error>) {
        let finding = match read {
            Ok(verdict) => {
                self.keys += 1;
                self.wrong += u64::from(verdict.is_err());
                verdict.err()
            }
            Err(error) => {
                self.unread += 1;
                Some(format!("cannot be read: {error}"))
            }
        };
        if let Some(finding) = finding.filter(|_| self.findings.len() < MAX_FINDINGS) {
            self.findings.push(format!("{key} {finding}"));
        }
    }

    /// Whether every key was readable and had the expected value.
    pub fn is_correct(&self) -> bool {
        self.wrong == 0 && self.unread == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(sequence: u64) -> String {
        format!("value {sequence}")
    }

    fn found(sequence: u64, mod_revision: u64) -> Option<KeyContent> {
        Some(KeyContent { value: value(sequence), mod_revision })
    }

    fn verify(ledger: &Ledger, found: Option<KeyContent>) -> Result<(), String> {
        ledger.verify(0, found.as_ref(), value)
    }

    #[test]
    fn the_check_requires_the_acknowledged_write_with_the_highest_revision() {
        let ledger = Ledger::new(1);
        assert!(!ledger.is_checked(0));
        // Two clients wrote the key concurrently: the first acknowledgement was of the later write.
        ledger.record_write(0, 2, &Ok(8));
        ledger.record_write(0, 1, &Ok(7));
        assert!(ledger.is_checked(0));
        assert_eq!(verify(&ledger, found(2, 8)), Ok(()));
        for (wrong, expected) in [
            (None, "has no value"),
            (found(1, 7), "revision 8 is lost"),
            (found(1, 8), "wrong value"),
            (found(3, 9), "revision 9"),
        ] {
            let message = verify(&ledger, wrong).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn the_check_allows_a_write_with_an_unknown_outcome_but_not_a_rejected_one() {
        let ledger = Ledger::new(1);
        ledger.record_write(0, 1, &Err(Error::UnknownOutcome("lost".into())));
        assert!(!ledger.is_checked(0), "a key without an acknowledged write is not checked");
        ledger.record_write(0, 2, &Ok(7));
        ledger.record_write(0, 3, &Err(Error::Failed("no leader".into())));
        assert_eq!(verify(&ledger, found(2, 7)), Ok(()));
        assert_eq!(
            verify(&ledger, found(1, 9)),
            Ok(()),
            "the write with an unknown outcome was applied later"
        );
        assert!(verify(&ledger, found(3, 8)).is_err(), "the write was reported as not applied");
        assert!(verify(&ledger, found(1, 6)).is_err(), "the acknowledged write has a higher revision");
    }

    #[test]
    fn a_check_counts_and_keeps_the_first_findings() {
        let mut checked = CheckReport::default();
        checked.count("a", Ok(Ok(())));
        assert!(checked.is_correct());
        for _ in 0..10 {
            checked.count("b", Ok(Err("is wrong".to_owned())));
        }
        checked.count("c", Err(Error::Failed("slow".into())));
        assert_eq!((checked.keys, checked.wrong, checked.unread), (11, 10, 1));
        assert_eq!(checked.findings, ["b is wrong"; MAX_FINDINGS]);
        assert!(!checked.is_correct());
    }
}
