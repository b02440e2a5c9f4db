//! A bucket in S3. `object_store` speaks the protocol and renews credentials.

mod http;
mod retries;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::{env, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use lograft_net::wording;
use lograft_runtime::shared_runtime::SharedRuntime;
use lograft_types::text::Limit;
use lograft_types::{file, secret};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum};
use object_store::path::Path;
use object_store::{CredentialProvider, ObjectStore, ObjectStoreExt};
use tokio::runtime::Builder;

use super::{Bucket, Listed, Pending};
use http::Http;
use retries::Retries;

/// Signing and encrypting megabytes would delay the node's own thread.
static RUNTIME: SharedRuntime = SharedRuntime::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("lograft-s3").enable_all().build()
});

/// `report` is given for a command. See [`Retries`].
pub(super) fn open(bucket: &str, prefix: &str, report: Option<fn(&str)>) -> io::Result<Arc<dyn Bucket>> {
    Ok(Arc::new(S3::new(bucket, prefix, Retries::new(report))?))
}

#[derive(Debug)]
struct S3 {
    client: AmazonS3,
    prefix: Path,
    http: Http,
}

impl S3 {
    fn new(bucket: &str, prefix: &str, retries: Retries) -> io::Result<Self> {
        // Some servers lack the call that deletes several objects.
        let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
        // Object Lock requires a checksum. The variable is that of AWS's own tools, for servers that refuse one.
        let policy = variable("AWS_REQUEST_CHECKSUM_CALCULATION").unwrap_or_default();
        if !policy.eq_ignore_ascii_case("when_required") {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for name in env::vars_os()
            .filter_map(|(name, _)| name.into_string().ok())
            .filter(|name| name.starts_with("AWS_"))
        {
            let Some(value) = variable(&name) else { continue };
            if name.ends_with("_FILE") && secret::is_given_as_path(value.as_ref()) {
                return Err(io::Error::other(format!(
                    "{name} takes the path of a file, and not its contents"
                )));
            }
            let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
            if name.contains("ENDPOINT")
                && (value.contains(['@', ' ']) || !value.starts_with("http") || !value.contains("://"))
                && name != "AWS_USE_DUALSTACK_ENDPOINT"
            {
                return Err(io::Error::other(format!(
                    "{name} must be an http:// or https:// URL without credentials"
                )));
            }
            builder = builder.with_config(key, value);
        }
        if let Some(profile) = Profile::find() {
            builder = builder.with_credentials(Arc::new(profile));
        }
        let retry = retries.config();
        let http = Http::new(retries)?;
        let client = builder
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_http_connector(http.clone())
            .build()
            .map_err(|error| explain("use the AWS_* variables", error))?;
        Ok(Self { client, http, prefix: Path::parse(prefix).map_err(io::Error::other)? })
    }

    fn run<T: Send + 'static, F>(
        &self,
        operation: &str,
        path: &str,
        work: impl FnOnce(AmazonS3, Path) -> F,
    ) -> Pending<T>
    where
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let path: Path = self.prefix.parts().chain(Path::from(path).parts()).collect();
        let operation = format!("{operation} /{path}");
        let work = work(self.client.clone(), path);
        Box::pin(async move {
            let runtime = RUNTIME.acquire()?;
            runtime.handle().spawn(work).await?.map_err(|error| explain(&operation, error))
        })
    }
}

impl Bucket for S3 {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        self.run("put", &path, |client, path| async move { client.put(&path, data.into()).await.map(drop) })
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        self.run("get", &path, |client, path| async move { client.get(&path).await?.bytes().await })
    }

    fn delete(&self, path: String) -> Pending<()> {
        let deleted = self.run("delete", &path, |client, path| async move { client.delete(&path).await });
        Box::pin(async {
            match deleted.await {
                // Unlike AWS, Google Cloud Storage reports a missing object.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                deleted => deleted,
            }
        })
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<Listed>> {
        self.run("list", &dir, |client, dir| async move {
            let offset = dir.parts().chain([after.into()]).collect();
            let objects: Vec<_> = client.list_with_offset(Some(&dir), &offset).try_collect().await?;
            let inside = format!("{dir}/");
            let mut listed = Vec::new();
            for object in objects {
                if let Some(name) = object.location.as_ref().strip_prefix(&inside) {
                    let stored_ms = object.last_modified.timestamp_millis().try_into().unwrap_or(0);
                    listed.push(Listed { name: name.to_owned(), size_bytes: object.size, stored_ms });
                }
            }
            Ok(listed)
        })
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.run("list", "", |client, root| async move {
            let dirs = client.list_with_delimiter(Some(&root)).await?.common_prefixes;
            Ok(dirs.iter().filter_map(Path::filename).map(str::to_owned).collect())
        })
    }

    fn keeps_versions(&self) -> bool {
        self.http.has_seen_versions()
    }
}

/// Reduces an error of the library to its cause, and says what to check.
fn explain(operation: &str, error: object_store::Error) -> io::Error {
    const KEYS: &str = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    const HINTS: &[(&str, &str)] = &[
        (
            "/latest/api/token",
            "no credentials were found, in the AWS_* variables or in a role of this machine",
        ),
        ("NoSuchBucket", "create the bucket"),
        ("AccessKey", KEYS),
        ("SignatureDoesNotMatch", KEYS),
        ("invalid peer certificate", "AWS_CA_BUNDLE must hold the server's certificate, or that of its CA"),
        ("through the proxy", "check HTTPS_PROXY and NO_PROXY"),
        ("HTTP error", "check AWS_ENDPOINT_URL and AWS_REGION"),
    ];
    let text = error.to_string();
    let cause = wording::root_cause(&error);
    let hint = HINTS
        .iter()
        .find(|(part, _)| text.contains(part))
        .map_or(String::new(), |(_, hint)| format!("; {hint}"));
    let cause =
        cause.trim_start_matches("Server returned non-2xx status code: ").trim_end_matches([':', ' ']);
    // The library has no type for the error codes of S3.
    let kind = match error {
        object_store::Error::NotFound { .. } if !text.contains("NoSuchBucket") => io::ErrorKind::NotFound,
        object_store::Error::PermissionDenied { .. } => io::ErrorKind::PermissionDenied,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, format!("S3: cannot {operation}: {cause}{hint}"))
}

/// Values from files of secrets often end with a newline, and templates leave unused variables empty.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// A section of the shared credentials file. It is read for every request, so that its keys can rotate.
#[derive(Debug)]
struct Profile {
    path: PathBuf,
    name: String,
}

impl Profile {
    fn find() -> Option<Self> {
        if variable("AWS_ACCESS_KEY_ID").or_else(|| variable("AWS_WEB_IDENTITY_TOKEN_FILE")).is_some() {
            return None;
        }
        let path = variable("AWS_SHARED_CREDENTIALS_FILE");
        let name = variable("AWS_PROFILE");
        let is_explicit = path.is_some() || name.is_some();
        let path = path.map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".aws/credentials")))?;
        Some(Self { path, name: name.unwrap_or_else(|| "default".to_owned()) })
            .filter(|profile| is_explicit || profile.is_present())
    }

    /// A file that is not text counts, so that its error is reported.
    fn is_present(&self) -> bool {
        self.read().err().is_none_or(|error| error.kind() == io::ErrorKind::InvalidData)
    }

    fn read(&self) -> io::Result<AwsCredential> {
        let text = file::read_text(&self.path, Limit::SECRET)?;
        let head = format!("[{}]", self.name);
        let section = text
            .lines()
            .map(str::trim)
            .skip_while(|line| !line.starts_with(&head))
            .skip(1)
            .take_while(|line| !line.starts_with('['));
        let get = |name: &str| {
            let found = section
                .clone()
                .filter_map(|line| line.split_once('='))
                .find(|(key, _)| key.trim().eq_ignore_ascii_case(name));
            found
                .map(|(_, value)| value.trim().to_owned())
                .ok_or_else(|| io::Error::other(format!("{head} has no {name}")))
        };
        Ok(AwsCredential {
            key_id: get("aws_access_key_id")?,
            secret_key: get("aws_secret_access_key")?,
            token: get("aws_session_token").ok(),
        })
    }
}

#[async_trait]
impl CredentialProvider for Profile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.read().map(Arc::new).map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: format!("{}: {error}", self.path.display()).into(),
        })
    }
}
