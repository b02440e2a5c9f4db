//! The arguments of `lograft doctor`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::args::ClientArgs;

pub(super) const DOCTOR_NOTES: &str = "\
Examples:
  lograft doctor                          look at the cluster
  lograft doctor --data-dir n1.lograft    look at this directory and its disk, too
It asks the endpoints, and then all members that they know: one endpoint that answers is enough. It only writes a small
file of its own, which it deletes, to see how long flushes take. The exit code is 1 if something is wrong.";

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Look at this data directory and its disk, too
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// It always asks the whole cluster: this is only here because `status` and `health` have it
    #[arg(long, hide = true)]
    cluster: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}
