//! A mock node with scripted responses, and a port that serves it. Used to test the ports and the client.

pub use lograft_actor::testing::*;

#[cfg(any(test, feature = "testing"))]
pub use crate::port::testing::Port;
