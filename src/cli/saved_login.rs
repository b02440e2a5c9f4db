//! The file in which `lograft login` keeps its token.
//!
//! Its name is a hash of the endpoints and of the CA certificates. So the token is never sent to another server, nor to
//! one that another CA has vouched for.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use lograft_client::HttpUrl;
use lograft_net::tls;
use ring::digest::{Context, SHA256};
use tempfile::NamedTempFile;

/// Returns where the login for a cluster is, whether or not there is one.
pub(crate) fn path(endpoints: &[HttpUrl], cacert: Option<&Path>) -> Result<PathBuf, String> {
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
    let state = state.ok_or("there is no home directory: set XDG_STATE_HOME")?;

    let mut hash = Context::new(&SHA256);
    hash.update(endpoints.iter().map(|url| format!("{url}\n")).sorted().dedup().join("").as_bytes());
    for certificate in cacert.map_or(Ok(Vec::new()), tls::certificates)? {
        hash.update(&certificate);
    }
    let name: String = hash.finish().as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(state.join("lograft/logins").join(name))
}

/// Replaces the file atomically, because running commands read it again. Only its owner can read it.
pub(crate) fn save(path: &Path, token: &str) -> io::Result<()> {
    let dir = path.parent().expect("the path should have a directory");
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    writeln!(file, "{token}")?;
    fs::rename(file.into_temp_path().keep()?, path)
}
