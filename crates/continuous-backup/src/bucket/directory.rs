//! A bucket in a directory, which is usually on a network file system.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io, thread};

use bytes::Bytes;
use lograft_os::{HostOs, Os};
use tokio::sync::oneshot;

use super::{Bucket, Listed, Pending};

/// On the disk of the data directory, this much stays free, in addition to that directory's size.
const RESERVE_BYTES: u64 = 256 << 20;

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) root: PathBuf,
    pub(super) data_dir: Option<PathBuf>,
}

impl Directory {
    /// The thread is detached, so that a mount that hangs cannot keep the node from stopping.
    fn run<T: Send + 'static>(
        &self,
        operation: &'static str,
        path: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let path = self.root.join(path);
        let (done, result) = oneshot::channel();
        Box::pin(async move {
            thread::Builder::new().name("lograft-backup".to_owned()).spawn(move || {
                let named = |error: io::Error| {
                    io::Error::new(error.kind(), format!("cannot {operation} {}: {error}", path.display()))
                };
                drop(done.send(work(&path).map_err(named)));
            })?;
            result.await.map_err(io::Error::other)?
        })
    }
}

impl Bucket for Directory {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        let data_dir = self.data_dir.clone();
        self.run("write", &path, move |path| {
            let dir = path.parent().expect("an object should be in a directory");
            if !dir.is_dir() {
                HostOs.make_dir(dir)?;
            }
            data_dir.map_or(Ok(()), |data_dir| check_space(dir, &data_dir))?;
            let temporary = path.with_added_extension(format!("{:08x}.tmp", rand::random::<u32>()));
            let written = HostOs.write_file(&temporary, &data).and_then(|()| fs::rename(&temporary, path));
            written.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
            HostOs.sync_dir(dir)
        })
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        self.run("read", &path, |path| fs::read(path).map(Bytes::from))
    }

    fn delete(&self, path: String) -> Pending<()> {
        self.run("delete", &path, |path| unless_missing(fs::remove_file(path)).map(drop))
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<Listed>> {
        self.run("list", &dir, move |dir| files(dir, &after))
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.run("list", "", |root| HostOs.list(root))
    }
}

fn files(dir: &Path, after: &str) -> io::Result<Vec<Listed>> {
    let mut files = Vec::new();
    for name in unless_missing(HostOs.list(dir))?.into_iter().flatten().filter(|name| **name > *after) {
        if let Some(file) = unless_missing(fs::metadata(dir.join(&name)))?.filter(fs::Metadata::is_file) {
            let stored_ms =
                file.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            files.push(Listed { name, size_bytes: file.len(), stored_ms });
        }
    }
    Ok(files)
}

fn check_space(dir: &Path, data_dir: &Path) -> io::Result<()> {
    let data_bytes: u64 = files(data_dir, "")?.iter().map(|file| file.size_bytes).sum();
    if fs::metadata(dir)?.dev() == fs::metadata(data_dir)?.dev()
        && HostOs.free_bytes(dir)? < data_bytes + RESERVE_BYTES
    {
        return Err(io::Error::other("the rest of this disk is kept for the data directory"));
    }
    Ok(())
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
