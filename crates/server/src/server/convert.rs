//! The phase in which the members agree on one of their [converted](crate::data_dir::convert) states.

use lograft_config::ServerConfig;
use lograft_storage::Directory;

use super::StartError;
use super::first_state::{READING, choose_conversion};
use super::lifecycle::{Lifecycle, Phase};
use crate::data_dir::convert::{Conversion, convert, relabel};
use crate::data_dir::{DataDirError, open_directory};

const ADVICE: &str = "This data directory is from before release 0.2: stop every member, and start this release \
                      there. Until then, the old release can still use the directory. If a member is lost, pass the \
                      other directories to `lograft recover`";

/// Converts the directory if its format needs that. This can wait for other members indefinitely.
pub(super) async fn converted(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    mut directory: Directory,
) -> Result<Directory, StartError> {
    let Some(old) = directory.meta().filter(|meta| meta.needs_conversion()).cloned() else {
        return Ok(directory);
    };
    if !old.state.has_log() {
        relabel(&mut directory, old)?;
        return Ok(directory);
    }

    lifecycle.bind(config).await?;
    lifecycle.enter(Phase::Converting, READING);
    let conversion = Conversion(directory);
    let refusal = |why| DataDirError::Conversion { path: config.data_dir.clone(), why }.into();
    let prepare = |lifecycle: &Lifecycle, budget, target: std::path::PathBuf| {
        let dir = config.data_dir.clone();
        let old = old.clone();
        let writing = lifecycle.progress("writing the snapshot");
        move || convert(&dir, &old, budget, &target, writing)
    };
    let chosen =
        choose_conversion(config, lifecycle, &conversion.staging_dir(), ADVICE, prepare, refusal).await?;
    conversion.commit(&chosen)?;
    Ok(open_directory(config)?)
}
