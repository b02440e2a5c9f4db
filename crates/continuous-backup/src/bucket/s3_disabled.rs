//! Replaces `s3.rs` without the Cargo feature `s3`.

use std::io;
use std::sync::Arc;

use super::Bucket;

pub(super) fn open(_bucket: &str, _prefix: &str, _report: Option<fn(&str)>) -> io::Result<Arc<dyn Bucket>> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "an s3:// URL needs the Cargo feature `s3`"))
}
