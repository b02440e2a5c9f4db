//! Limits the memory that clones of the store keep alive, which is every value that was replaced since.
//!
//! A full node can be under [high](Pressure::High) pressure indefinitely, so that stops no task. Under
//! [critical](Pressure::Critical) pressure, a task either releases its clone, or has a [`StatePin`] and the node waits.

use lograft_node::space::budget::Pressure;
use lograft_runtime::tasks::blocking;
use tokio::sync::watch;

/// Connects the actor with the tasks that hold a clone of the store.
#[derive(Clone, Debug, Default)]
pub struct OldStates {
    must_release: watch::Sender<bool>,
    /// Each pin is a receiver.
    pins: watch::Sender<()>,
}

/// While this exists, a node under critical pressure applies no entries, as while it writes a snapshot. Its owner must
/// work at full speed, and never wait for the network.
#[derive(Debug)]
pub struct StatePin {
    _receiver: watch::Receiver<()>,
}

impl OldStates {
    /// Records the node's condition. During the install of a snapshot, any clone is a whole second state.
    pub fn update(&self, pressure: Pressure, is_installing: bool) {
        let must_release = pressure >= Pressure::Critical || is_installing;
        self.must_release.send_if_modified(|known| std::mem::replace(known, must_release) != must_release);
    }

    /// Whether work that can be repeated later must drop its clone.
    pub fn must_release(&self) -> bool {
        *self.must_release.borrow()
    }

    /// Runs `work`. If clones [must be released](Self::must_release) meanwhile, drops `held` on another thread.
    pub async fn holding<H: Send + 'static, T>(
        &self,
        held: &mut Option<H>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        let mut changes = self.must_release.subscribe();
        let must_release = async { changes.wait_for(|must_release| *must_release).await.is_ok() };
        tokio::select! {
            biased;
            _ = must_release => {}
            done = &mut work => return done,
        }
        let released = held.take();
        blocking(move || drop(released)).await;
        work.await
    }

    /// Makes the node wait for the caller rather than run out of memory.
    pub fn pin(&self) -> StatePin {
        StatePin { _receiver: self.pins.subscribe() }
    }

    /// Whether any [`StatePin`] exists.
    pub fn is_pinned(&self) -> bool {
        self.pins.receiver_count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_clone_survives_high_pressure_but_not_critical_pressure_or_an_install() {
        let old_states = OldStates::default();
        for (pressure, is_installing, expected) in [
            (Pressure::Critical, false, None),
            (Pressure::High, false, Some(1)),
            (Pressure::None, true, None),
        ] {
            old_states.update(pressure, is_installing);
            let mut held = Some(1);
            old_states.holding(&mut held, async {}).await;
            assert_eq!(held, expected, "{pressure:?}");
        }
    }
}
