//! The machine that this process runs on: real or simulated.
//!
//! A simulation runs whole nodes on one thread and installs a [`Host`] there. That host then provides the disk and the
//! threads for all code on this thread. Other threads are unaffected. Production never installs a host.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use crate::{Lock, Os, Output, ReadFile, RealOs, Segment};

/// A simulated machine.
pub trait Host {
    /// Returns the simulated disk.
    fn disk(&self) -> &dyn DynOs;

    /// Starts a thread.
    fn spawn(&self, name: &'static str, work: Box<dyn FnOnce() + Send>);

    /// Yields to the other simulated threads. A blocked thread calls this in a loop until it can proceed.
    fn yield_now(&self);

    /// A monotonic clock.
    fn now(&self) -> Duration;
}

thread_local! {
    static SIMULATED: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
}

/// Installs a simulated machine for all code on the calling thread, until the thread exits.
pub fn simulate(host: Rc<dyn Host>) {
    SIMULATED.set(Some(host));
}

/// Whether a simulation has replaced the machine.
pub fn is_simulated() -> bool {
    simulated().is_some()
}

pub(crate) fn simulated() -> Option<Rc<dyn Host>> {
    // The thread-local is already destroyed while a thread exits.
    SIMULATED.try_with(|host| host.borrow().clone()).ok().flatten()
}

/// The current host's disk: the simulated one if a [`Host`] is installed, otherwise [`RealOs`].
#[derive(Clone, Copy, Debug, Default)]
pub struct HostOs;

impl HostOs {
    fn call<T>(call: impl FnOnce(&dyn DynOs) -> T) -> T {
        match simulated() {
            None => call(&RealOs),
            Some(host) => call(host.disk()),
        }
    }
}

/// Declares the methods that [`Os`] and [`DynOs`] share.
macro_rules! shared {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        /// A type-erased, dyn-compatible [`Os`].
        #[allow(missing_docs, reason = "the methods are documented on `Os`")]
        pub trait DynOs: Debug {
            $(fn $name(&self, $($argument: $type),*) -> $result;)*
            fn map(&self, path: &Path) -> io::Result<Box<dyn Segment>>;
            fn create(&self, path: &Path) -> io::Result<Box<dyn Output>>;
            fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>>;
            fn open_uncached(&self, path: &Path) -> io::Result<Box<dyn ReadFile>>;
        }

        impl<O: Os> DynOs for O {
            $(fn $name(&self, $($argument: $type),*) -> $result {
                Os::$name(self, $($argument),*)
            })*

            fn map(&self, path: &Path) -> io::Result<Box<dyn Segment>> {
                Ok(Box::new(Os::map(self, path)?))
            }

            fn create(&self, path: &Path) -> io::Result<Box<dyn Output>> {
                Ok(Box::new(Os::create(self, path)?))
            }

            fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
                Ok(Box::new(Os::open(self, path)?))
            }

            fn open_uncached(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
                Ok(Box::new(Os::open_uncached(self, path)?))
            }
        }

        impl Os for HostOs {
            type Segment = Box<dyn Segment>;
            type File = Box<dyn ReadFile>;
            type Output = Box<dyn Output>;

            $(fn $name(&self, $($argument: $type),*) -> $result {
                Self::call(|os| os.$name($($argument),*))
            })*

            fn map(&self, path: &Path) -> io::Result<Box<dyn Segment>> {
                Self::call(|os| os.map(path))
            }

            fn create(&self, path: &Path) -> io::Result<Box<dyn Output>> {
                Self::call(|os| os.create(path))
            }

            fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
                Self::call(|os| os.open(path))
            }

            fn open_uncached(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
                Self::call(|os| os.open_uncached(path))
            }
        }
    };
}

shared! {
    list(dir: &Path) -> io::Result<Vec<String>>;
    exists(path: &Path) -> bool;
    is_dir(path: &Path) -> bool;
    make_dir(path: &Path) -> io::Result<()>;
    remove_dir(path: &Path) -> io::Result<()>;
    remove_tree(path: &Path) -> io::Result<()>;
    lock_file(path: &Path, for_writing: bool) -> io::Result<Lock>;
    prepare(path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()>;
    free_bytes(dir: &Path) -> io::Result<u64>;
    clock() -> Duration;
    write_file(path: &Path, bytes: &[u8]) -> io::Result<()>;
    rename(from: &Path, to: &Path) -> io::Result<()>;
    hard_link(from: &Path, to: &Path) -> io::Result<()>;
    copy_owner(from: &Path, to: &Path) -> io::Result<()>;
    remove(path: &Path) -> io::Result<()>;
    sync_dir(dir: &Path) -> io::Result<()>;
}

impl Segment for Box<dyn Segment> {
    fn size_bytes(&self) -> u64 {
        (**self).size_bytes()
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        (**self).write(offset, bytes)
    }

    fn prefault(&mut self, offset: u64, len: u64) {
        (**self).prefault(offset, len);
    }

    fn flush(&mut self) -> io::Result<()> {
        (**self).flush()
    }
}

impl Output for Box<dyn Output> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        (**self).append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        (**self).sync()
    }
}

impl ReadFile for Box<dyn ReadFile> {
    fn view(&self) -> Option<crate::FileView> {
        (**self).view()
    }

    fn size_bytes(&self) -> io::Result<u64> {
        (**self).size_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        (**self).read_at(offset, buffer)
    }

    fn sync_and_drop_cache(&self) -> io::Result<()> {
        (**self).sync_and_drop_cache()
    }

    fn read_into_cache(&self) -> io::Result<()> {
        (**self).read_into_cache()
    }

    fn disable_read_ahead(&self) {
        (**self).disable_read_ahead();
    }

    fn prefetch(&self, offset: u64, len: u64) {
        (**self).prefetch(offset, len);
    }
}
