//! The threads of simulated processes, as coroutines: one runs at a time, until it waits for something.

#![expect(unsafe_code, reason = "a coroutine finds its way back by a pointer to its own stack")]

use std::cell::Cell;
use std::fmt;
use std::ptr::NonNull;

use corosensei::{Coroutine, CoroutineResult, Yielder};

thread_local! {
    /// Where the running coroutine was entered; `None` while none runs.
    static ENTERED: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

/// A thread of a simulated process.
pub(crate) struct Thread {
    name: &'static str,
    coroutine: Coroutine<(), (), ()>,
    /// `None` until it has run.
    yielder: Option<NonNull<Yielder<(), ()>>>,
}

impl fmt::Debug for Thread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Thread").field(&self.name).finish()
    }
}

impl Thread {
    pub(crate) fn new(name: &'static str, work: Box<dyn FnOnce() + Send>) -> Self {
        let coroutine = Coroutine::new(move |yielder: &Yielder<(), ()>, ()| {
            ENTERED.set(Some(NonNull::from(yielder)));
            work();
        });
        Self { name, coroutine, yielder: None }
    }

    /// Runs it until it waits. Returns whether it has ended.
    pub(crate) fn run(&mut self) -> bool {
        ENTERED.set(self.yielder);
        let result = self.coroutine.resume(());
        self.yielder = ENTERED.take();
        matches!(result, CoroutineResult::Return(()))
    }
}

/// Whether a thread of a simulated process runs now.
pub(crate) fn is_running() -> bool {
    ENTERED.get().is_some()
}

/// Leaves the running thread until its process has its next turn.
///
/// # Panics
/// If no thread runs: a task of the runtime must not wait like this.
pub(crate) fn yield_now() {
    let yielder = ENTERED.get().expect("a task waits as only a thread may: it would hold up its whole node");
    // SAFETY: it lives on the stack of the running coroutine, below this function. `run` sets it for the one that it
    // enters, and a coroutine that has ended is never entered again.
    unsafe { yielder.as_ref() }.suspend(());
}
