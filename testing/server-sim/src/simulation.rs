//! Simulated machines, with their processes, clocks and power cuts.
//!
//! Each process is a separate tokio runtime with its own threads. Time advances in steps of one millisecond. In each
//! step, every machine gets a turn: its threads run until they block, and then its tasks. Killing a process therefore
//! stops all its work, and the order of events depends only on the seed.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use lograft_fuzz_helpers::chance::Chance;
use lograft_mem_os::MemOs;
use lograft_os::host::{self, DynOs, Host};
use tokio::runtime::{Builder, Runtime};

use crate::disk::Disks;
use crate::interpose::{self, Clock};
use crate::network::Network;
use crate::threads::{self, Thread};
use crate::trace::Trace;

/// Simulated time per step.
pub const STEP: Duration = Duration::from_millis(1);

/// Maximum clock drift in thousandths, so that two clocks differ by less than the 1 % that leases tolerate.
const DRIFT_PERMILLE: u32 = 4;

/// The longest that a turn of a slow machine takes, in milliseconds.
const SLOW_TURN_MS: u64 = 120;

/// The name of the threads that `tasks::blocking` starts.
const JOB_THREAD: &str = "lograft-blocking";

/// The name in the log for actions outside any machine's turn.
const OPERATOR: &str = "operator";

/// The simulated environment that production code sees, shared by all machines.
#[derive(Debug)]
struct World {
    now: Cell<Duration>,
    disks: Disks,
    /// Threads newly spawned by the currently running process.
    started: RefCell<Vec<Thread>>,
    /// The simulated time that each blocking job takes.
    job_duration: Cell<Duration>,
}

impl Host for World {
    fn disk(&self) -> &dyn DynOs {
        &self.disks
    }

    fn spawn(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) {
        let duration = if name == JOB_THREAD { self.job_duration.get() } else { Duration::ZERO };
        let work = move || {
            lograft_os::threads::sleep(duration);
            work();
        };
        self.started.borrow_mut().push(Thread::new(name, Box::new(work)));
    }

    fn yield_now(&self) {
        threads::yield_now();
    }

    fn now(&self) -> Duration {
        self.now.get()
    }
}

/// Simulated machines on one thread.
#[derive(Debug)]
pub struct Simulation {
    world: Rc<World>,
    network: Network,
    machines: Vec<Machine>,
    trace: Trace,
    chance: Chance,
}

/// The index of a machine in the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(usize);

#[derive(Debug)]
struct Machine {
    name: String,
    address: IpAddr,
    process: Option<Process>,
    /// The process gets no turn before this time.
    paused_until: Duration,
    /// Until this time, each turn of the process takes simulated time.
    slow_until: Duration,
    clock: Clock,
}

struct Process {
    runtime: Runtime,
    turn: Arc<Turn>,
    threads: Vec<Thread>,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("threads", &self.threads).finish_non_exhaustive()
    }
}

/// Ends a runtime's turn when it goes idle, instead of letting it wait in real time.
#[derive(Debug, Default)]
struct Turn {
    /// How often the runtime has gone idle in this turn.
    pauses: AtomicU32,
    waker: Mutex<Option<Waker>>,
    /// Whether work was sent to tokio's own threads, which are not simulated.
    has_left: AtomicBool,
}

impl Turn {
    /// Idle pauses per turn: in the first, due timers wake their tasks, and the second ends the turn.
    const PAUSES: u32 = 2;

    fn pause(&self) {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        if let Some(waker) = &*self.waker.lock().unwrap_or_else(PoisonError::into_inner) {
            waker.wake_by_ref();
        }
    }
}

impl Process {
    fn new() -> Self {
        let turn = Arc::new(Turn::default());
        let pausing = Arc::clone(&turn);
        let leaving = Arc::clone(&turn);
        let mut runtime = Builder::new_current_thread();
        runtime.enable_time().on_thread_park(move || pausing.pause());
        runtime.on_thread_start(move || leaving.has_left.store(true, Ordering::Relaxed));
        let runtime = runtime.build().expect("a runtime");
        Self { runtime, turn, threads: Vec::new() }
    }

    fn run(&mut self, world: &World) {
        {
            let _context = self.runtime.enter();
            self.threads.retain_mut(|thread| !thread.run());
        }
        self.turn.pauses.store(0, Ordering::Relaxed);
        self.runtime.block_on(poll_fn(|context| {
            if self.turn.pauses.load(Ordering::Relaxed) >= Turn::PAUSES {
                return Poll::Ready(());
            }
            *self.turn.waker.lock().unwrap_or_else(PoisonError::into_inner) = Some(context.waker().clone());
            Poll::Pending
        }));
        self.threads.append(&mut world.started.borrow_mut());
        assert!(!self.turn.has_left.load(Ordering::Relaxed), "work went to threads that are not simulated");
    }
}

/// A handle to the result of a simulated task.
pub struct Task<T>(Arc<Mutex<Option<T>>>);

impl<T> Task<T> {
    /// Takes the result if the task has finished. Later calls return `None`.
    pub fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Simulation {
    /// Creates a simulation, and switches the calling thread permanently to simulated time and randomness.
    pub fn new(seed: u64, trace: Trace) -> Self {
        interpose::simulate(seed);
        let network = Network::new(seed);
        let world = World {
            now: Cell::new(Duration::ZERO),
            disks: Disks::new(seed),
            started: RefCell::default(),
            job_duration: Cell::default(),
        };
        let world = Rc::new(world);
        host::simulate(Rc::clone(&world) as Rc<dyn Host>);
        lograft_net::simulate(Rc::new(network.clone()));
        Self { world, network, machines: Vec::new(), trace, chance: Chance::new(seed, 3) }
    }

    /// The simulated time since the start.
    pub fn now(&self) -> Duration {
        self.world.now.get()
    }

    /// A hash of the execution so far, identical for every run of a seed.
    pub fn hash(&self) -> u64 {
        self.network.hash() ^ self.trace.hash()
    }

    /// Whether any process has logged a line that contains `text`.
    pub(crate) fn has_logged(&self, text: &str) -> bool {
        self.trace.contains(text)
    }

    /// Adds a machine that is powered on and has no process.
    pub fn add_machine(&mut self, name: &str, address: IpAddr) -> MachineId {
        self.network.power_on(address);
        let clock = Clock {
            speed_permille: self.chance.pick(&[1000 - DRIFT_PERMILLE, 1000, 1000 + DRIFT_PERMILLE]),
            error_s: 0,
        };
        let paused_until = Duration::ZERO;
        let slow_until = Duration::ZERO;
        let machine =
            Machine { name: name.to_owned(), address, process: None, paused_until, slow_until, clock };
        self.machines.push(machine);
        MachineId(self.machines.len() - 1)
    }

    /// Starts a process on a machine and runs `task` in it.
    ///
    /// # Panics
    /// If the machine already runs a process.
    pub fn start<T: Send + 'static>(
        &mut self,
        machine: MachineId,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        assert!(self.machines[machine.0].process.is_none(), "the machine already runs a process");
        self.network.power_on(self.machines[machine.0].address);
        self.machines[machine.0].process = Some(self.machines[machine.0].clock.scope(Process::new));
        self.spawn(machine, task)
    }

    /// Runs a task in the process of a machine.
    ///
    /// # Panics
    /// If the machine runs no process.
    pub fn spawn<T: Send + 'static>(
        &mut self,
        machine: MachineId,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let process = self.machines[machine.0].process.as_ref().expect("the machine runs a process");
        let result = Arc::new(Mutex::new(None));
        let returned = Arc::clone(&result);
        // Boxed, so that the runtime is compiled for one type of task.
        process.runtime.spawn(
            async move {
                let done = task.await;
                *returned.lock().unwrap_or_else(PoisonError::into_inner) = Some(done);
            }
            .boxed(),
        );
        Task(result)
    }

    /// Kills a machine's process. With power, the disk at `data` keeps everything written, and peers see the
    /// connections close. Without power, only flushed data is certain to survive, and peers are not notified.
    pub fn kill(&mut self, machine: MachineId, data: &Path, has_power: bool) {
        let Machine { name, address, process, .. } = &mut self.machines[machine.0];
        if !has_power {
            self.network.power_off(*address);
        }
        let after = self.world.disks.after_end(data, has_power);
        self.network.set_current(*address);
        self.trace.enter(self.world.now.get(), name);
        drop(process.take());
        // Discard any writes that the process made while it was being dropped.
        self.world.disks.replace(data, after);
        self.trace.enter(self.world.now.get(), OPERATOR);
    }

    /// Replaces the disk at `data`, whose process must have exited. Returns the old disk.
    pub fn replace_disk(&mut self, data: &Path, by: MemOs) -> MemOs {
        self.world.disks.replace(data, by)
    }

    /// Sets a machine's wall clock this many seconds ahead of the true time.
    pub fn set_clock_error(&mut self, machine: MachineId, error_s: i64) {
        self.machines[machine.0].clock.error_s = error_s;
    }

    /// The disk at `data`.
    pub fn disk(&self, data: &Path) -> MemOs {
        self.world.disks.for_path(data)
    }

    /// Suspends a process for `duration`, as if its machine were overloaded.
    pub fn pause(&mut self, machine: MachineId, duration: Duration) {
        self.machines[machine.0].paused_until = self.now() + duration;
    }

    /// Makes each turn of a process take simulated time, for `duration`.
    pub fn slow_down(&mut self, machine: MachineId, duration: Duration) {
        self.machines[machine.0].slow_until = self.now() + duration;
    }

    /// Makes each blocking job on any machine take this long from now on. Applying a long entry is such a job.
    pub fn set_job_duration(&mut self, duration: Duration) {
        self.world.job_duration.set(duration);
    }

    /// Ends all pauses and slowdowns.
    pub fn wake_all(&mut self) {
        for machine in &mut self.machines {
            machine.paused_until = Duration::ZERO;
            machine.slow_until = Duration::ZERO;
        }
    }

    /// Hashes only the lengths of packets from now on, because TLS keys are not derived from the seed.
    pub fn expect_ciphers(&mut self) {
        self.network.expect_ciphers();
    }

    /// Cuts the link from one machine to another, in this direction.
    pub fn cut(&mut self, from: MachineId, to: MachineId) {
        self.network.cut(self.machines[from.0].address, self.machines[to.0].address);
    }

    /// Loses all packets from one machine to another for a while.
    pub fn lose_packets(&mut self, from: MachineId, to: MachineId, duration: Duration) {
        self.network.lose_packets(self.machines[from.0].address, self.machines[to.0].address, duration);
    }

    /// The payload that one machine has sent to another so far, in bytes.
    pub fn bytes_sent(&self, from: MachineId, to: MachineId) -> u64 {
        self.network.bytes_sent(self.machines[from.0].address, self.machines[to.0].address)
    }

    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    /// Repairs all links.
    pub fn heal(&mut self) {
        self.network.heal();
    }

    /// Advances the simulation by one millisecond.
    pub fn step(&mut self) {
        let now = self.now() + STEP;
        self.world.now.set(now);
        interpose::set_clock(now);
        self.trace.enter(now, "network");
        self.network.deliver(now);
        for machine in &mut self.machines {
            if let Some(process) = machine.process.as_mut().filter(|_| machine.paused_until <= now) {
                self.network.set_current(machine.address);
                self.trace.enter(now, &machine.name);
                machine.clock.scope(|| process.run(&self.world));
                if now < machine.slow_until {
                    machine.paused_until = now + Duration::from_millis(self.chance.below(SLOW_TURN_MS));
                }
            }
        }
        self.trace.enter(now, OPERATOR);
    }
}

/// Where a machine keeps its data.
pub fn data_dir(name: &str) -> PathBuf {
    PathBuf::from(format!("/{name}/data"))
}
