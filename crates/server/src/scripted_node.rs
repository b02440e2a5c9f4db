//! For tests of the API and of the client: a node that responds by script, and a port for it. Fuzzing uses the node without a
//! port and without a script.

use std::path::Path;

use lograft_actor::snapshot_files::SnapshotFiles;
pub use lograft_actor::testing::*;
#[cfg(test)]
use lograft_node::SnapshotInfo;
use lograft_node::limits::Limits;
#[cfg(test)]
use lograft_storage::{HostOs, database::DatabaseFile};

use crate::api::Api;

#[cfg(any(test, feature = "testing"))]
mod port;
#[cfg(any(test, feature = "testing"))]
pub use port::Port;

/// The program's version, as the scripted node's API says.
pub(crate) const VERSION: &str = "1.2.3";

/// The API of a scripted node that has no directory.
pub(crate) fn api(limits: Limits) -> (Api, Script) {
    let (handle, script) = node(limits);
    let files = SnapshotFiles::new(Path::new("no such directory"), CLUSTER);
    (Api::new(handle, files, VERSION).knowing_rights(), script)
}

/// The API of a scripted node whose database file is the only one in this directory.
#[cfg(test)]
pub(crate) fn api_with_file(file: &DatabaseFile<HostOs>) -> (Api, Script) {
    let (handle, script) = node(Limits::default());
    script.has_file(SnapshotInfo::from(file));
    let dir = file.path().parent().expect("a file in a directory");
    (Api::new(handle, SnapshotFiles::new(dir, CLUSTER), VERSION).knowing_rights(), script)
}
