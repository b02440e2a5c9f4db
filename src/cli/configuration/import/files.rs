//! Opens the files of an import. Backups are loaded here, because only a node's code can read them.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use bytes::Bytes;
use lograft_actor::snapshot_files::load_threads;
use lograft_client::v1;
use lograft_continuous_backup::format_time;
use lograft_continuous_backup::keys::Keys;
use lograft_import::{Backup, Format, Import, Notices, Record, is_backup};
use lograft_kv::{KeyRange, Schema, Store};
use lograft_os::descriptors::{anonymous_file, path_of};
use lograft_server::data_dir::archive::Unpacked;
use lograft_storage::HostOs;
use lograft_storage::snapshot::SnapshotFile;
use lograft_types::file::check_symlinks;

use super::ImportArgs;
use crate::cli::exit::{Failure, print_stderr};

/// Adds a file to an import, or stdin if its name is "-".
pub(super) fn add(
    import: &mut Import,
    args: &ImportArgs,
    file: &Path,
    keys: &Keys,
    notices: &mut Notices,
) -> Result<(), Failure> {
    let path = Some(file).filter(|path| path.as_os_str() != "-");
    let name = path.map_or_else(|| "stdin".to_owned(), |path| path.display().to_string());
    let prefix = args.prefix.as_deref().unwrap_or_default().as_encoded_bytes();
    if let Some(state) = args.point.replay(file, keys, &[])? {
        return import.add_backup(&name, select(&state.store, prefix), notices).map_err(Failure::invalid);
    }

    let unreadable =
        |error| Failure::invalid(format!("nothing was imported: {name}: cannot read it: {error}"));
    let input = open(path, keys).map_err(unreadable)?;
    if !args.format.map_or_else(|| is_backup(&input.head), |format| format == Format::Backup) {
        return import.add_file(&name, &mut input.into_reader(), notices).map_err(Failure::invalid);
    }
    let store = match path.filter(|path| path.is_file() && !input.is_packed) {
        Some(path) => load(path, &name)?,
        None => {
            let copy = seekable(input.into_reader()).map_err(unreadable)?;
            load(&path_of(&copy), &name)?
        }
    };
    import.add_backup(&name, select(&store, prefix), notices).map_err(Failure::invalid)
}

/// Opens a file or stdin.
fn open(path: Option<&Path>, keys: &Keys) -> io::Result<Unpacked> {
    match path {
        Some(path) => {
            check_symlinks(path).and_then(|()| File::open(path)).and_then(|file| Unpacked::new(file, keys))
        }
        None if io::stdin().is_terminal() => {
            Err(io::Error::other("it is a terminal; specify a file or redirect stdin"))
        }
        None => Unpacked::new(io::stdin(), keys),
    }
}

/// Copies a stream to an anonymous file, because a backup is read from its end first.
fn seekable(mut pipe: impl Read) -> io::Result<File> {
    let mut file = anonymous_file()?;
    io::copy(&mut pipe, &mut file)?;
    Ok(file)
}

/// Loads a backup, which verifies all of it.
fn load(path: &Path, name: &str) -> Result<Store, Failure> {
    let store = SnapshotFile::open_as(&HostOs, path, Path::new(name), None)
        .and_then(|file| lograft_node::load(&file, load_threads()))
        .map_err(|error| Failure::invalid(format!("nothing was imported: {error}")))?;
    print_stderr(&format!(
        "using the state of {} (revision {})",
        format_time(store.time_ms()),
        store.revision()
    ));
    Ok(store)
}

/// Takes the keys with a prefix, and the schemas.
fn select(store: &Store, prefix: &[u8]) -> Backup {
    let mut backup = Backup::default();
    for (key, stored) in store.range(&KeyRange::prefix(&Bytes::copy_from_slice(prefix))) {
        let key = Bytes::copy_from_slice(key);
        let deadline_ms = match store.lease(stored.lease()) {
            None => None,
            Some(lease) if lease.is_key_ttl => {
                Some(store.time_ms().saturating_add(store.key_ttl_left_ms(lease)))
            }
            Some(_) => {
                backup.granted.push(key);
                continue;
            }
        };
        let value = stored.to_versioned().value;
        backup
            .records
            .insert(key, Record { value, value_type: stored.value_type(), line: None, deadline_ms });
    }
    backup.outside = store.len() - backup.records.len() - backup.granted.len();
    for schema in store.schemas().iter() {
        let Schema { prefix, overrides, json, .. } = Schema::clone(schema);
        backup.schemas.push(v1::Schema { prefix, json, overrides });
    }
    backup
}
