//! End-to-end benchmark runs against an in-memory store.

use std::collections::BTreeMap;

use super::*;

/// An in-memory store that acknowledges every write, unless a fault is injected.
#[derive(Default)]
struct InMemory {
    map: Mutex<BTreeMap<String, KeyContent>>,
    writes: AtomicU64,
    /// Chooses the outcome of each write from its number.
    fault: Option<fn(u64) -> Fault>,
}

enum Fault {
    None,
    /// Acknowledged, but not stored.
    Lost,
    /// Stored, but reported as unknown.
    Unknown,
    /// Not stored, and reported as such.
    NotApplied,
}

impl Target for InMemory {
    async fn set(&self, key: String, value: String) -> Result<u64, Error> {
        let mut map = self.map.lock().unwrap();
        let mod_revision = self.writes.fetch_add(1, Ordering::Relaxed) + 1;
        match self.fault.map_or(Fault::None, |fault| fault(mod_revision)) {
            Fault::None => {}
            Fault::Lost => return Ok(mod_revision),
            Fault::Unknown => {
                map.insert(key, KeyContent { value, mod_revision });
                return Err(Error::UnknownOutcome("the response was lost".into()));
            }
            Fault::NotApplied => return Err(Error::Failed("no leader".into())),
        }
        map.insert(key, KeyContent { value, mod_revision });
        Ok(mod_revision)
    }

    async fn get(&self, key: String, _serializable: bool) -> Result<Option<KeyContent>, Error> {
        Ok(self.map.lock().unwrap().get(&key).cloned())
    }
}

fn plan() -> Plan {
    Plan { clients: 4, keys: 10, duration: Duration::from_millis(20), check: true, ..Plan::default() }
}

fn load(plan: Plan, fault: Option<fn(u64) -> Fault>) -> Arc<Load<InMemory>> {
    Load::new(plan, vec![InMemory { fault, ..InMemory::default() }])
}

#[tokio::test]
async fn a_fill_writes_each_key_once_and_the_check_finds_them() {
    let load = load(Plan { fill: 1000, ..plan() }, None);
    load.connect().await.unwrap();
    let part = load.fill().await;
    assert_eq!((part.writes.succeeded(), part.writes.failed(), part.reads.succeeded()), (1000, 0, 0));
    let map = load.connections[0].map.lock().unwrap().clone();
    assert_eq!(map.len(), 1000);
    assert!(map.iter().all(|(key, found)| key.len() == 16 && found.value.len() == 256));
    assert_eq!(load.check().await.unwrap(), CheckReport { keys: 1000, ..CheckReport::default() });
    assert_eq!(load.done(), 2000);
}

#[tokio::test]
async fn a_run_in_a_closed_loop_reads_and_writes() {
    let load = load(Plan { reads_percent: 50, ..plan() }, None);
    let part = load.run().await;
    assert!(part.reads.succeeded() > 0 && part.writes.succeeded() > 0);
    assert!(part.elapsed >= Duration::from_millis(20) && part.unsent == 0);
    let checked = load.check().await.unwrap();
    assert!(checked.is_correct() && checked.keys == 10, "{checked:?}");
}

#[tokio::test]
async fn an_open_loop_sends_what_is_due_and_does_not_measure_the_warm_up() {
    let times = (Duration::from_millis(20), Duration::from_millis(30));
    let load = load(Plan { rate: Some(1000), warm_up: times.0, duration: times.1, ..plan() }, None);
    let part = load.run().await;
    assert_eq!(load.done() + part.unsent, 50);
    // If the machine stalls, some operations stay unsent.
    assert_eq!(part.writes.succeeded(), load.done().saturating_sub(20));
}

#[tokio::test]
async fn a_connection_that_fails_fast_does_not_dominate_an_open_loop() {
    let plan = Plan { rate: Some(1000), duration: Duration::from_millis(100), ..plan() };
    let dead = InMemory { fault: Some(|_| Fault::NotApplied), ..InMemory::default() };
    let load = Load::new(plan, vec![InMemory::default(), dead]);
    let part = load.run().await;
    assert!(part.writes.succeeded().abs_diff(part.writes.not_applied) <= 1, "{part:?}");
}

#[tokio::test]
async fn the_check_finds_a_lost_write_and_forgives_an_unknown_one() {
    // Every key is written once, so a lost write is the last one of its key.
    let fill = Plan { fill: 100, ..plan() };
    let lossy = load(fill.clone(), Some(|write| if write == 70 { Fault::Lost } else { Fault::None }));
    lossy.fill().await;
    let checked = lossy.check().await.unwrap();
    assert_eq!((checked.keys, checked.wrong, checked.unread), (100, 1, 0));
    assert!(checked.findings[0].contains("revision 70 is lost"), "{checked:?}");

    let vague = |write| match write % 3 {
        0 => Fault::None,
        1 => Fault::Unknown,
        _ => Fault::NotApplied,
    };
    let vague = load(fill, Some(vague));
    for part in [vague.fill().await, vague.run().await] {
        let writes = part.writes;
        assert!(writes.unknown > 0 && writes.not_applied > 0 && writes.other == 0);
        assert!(matches!(writes.first_error.as_deref(), Some("the response was lost" | "no leader")));
    }
    let checked = vague.check().await.unwrap();
    assert!(checked.is_correct() && checked.keys > 0, "{checked:?}");
}

#[tokio::test]
async fn a_stopped_load_sends_nothing_more() {
    for rate in [None, Some(1000)] {
        let duration = Duration::from_secs(1000);
        let load = load(Plan { fill: 1000, rate, duration, ..plan() }, None);
        load.stop();
        load.fill().await;
        load.run().await;
        load.check().await;
        assert_eq!(load.done(), 0);
    }
}
