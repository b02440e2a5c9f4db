//! For tests of the ports and of the client: a node that responds by script, and a port for it.

pub use lograft_actor::testing::*;

#[cfg(any(test, feature = "testing"))]
mod port;
#[cfg(any(test, feature = "testing"))]
pub use port::Port;
