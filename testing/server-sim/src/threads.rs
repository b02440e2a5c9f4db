//! The threads of simulated processes, as coroutines: one runs at a time, until it blocks.

#![expect(unsafe_code, reason = "a coroutine yields through a pointer into its own stack")]

use std::cell::Cell;
use std::fmt;
use std::ptr::NonNull;

use corosensei::{Coroutine, CoroutineResult, Yielder};

thread_local! {
    /// The yielder of the running coroutine; `None` while none runs.
    static ENTERED: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

/// A thread of a simulated process.
pub(crate) struct Thread {
    name: &'static str,
    coroutine: Coroutine<(), (), ()>,
    /// The coroutine's yielder; `None` until its first run.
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

    /// Runs the thread until it blocks. Returns whether it has finished.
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

/// Suspends the running thread until its process's next turn.
///
/// # Panics
/// If called outside a simulated thread: an async task must not block.
pub(crate) fn yield_now() {
    let yielder = ENTERED.get().expect("blocking call in an async task: it would stall the whole node");
    // SAFETY: the yielder lives on the running coroutine's stack, below this frame. `run` sets the pointer for the
    // coroutine that it resumes, and a finished coroutine is never resumed.
    unsafe { yielder.as_ref() }.suspend(());
}
