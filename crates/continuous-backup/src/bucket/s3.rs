//! A bucket in S3. `object_store` speaks the protocol and renews credentials; this module supplies the HTTP client.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{env, fs, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioExecutor;
use lograft_net::{tls, wording};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use object_store::path::Path;
use object_store::{ClientOptions, CredentialProvider, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::{Bucket, Pending};

/// A request fails if the server is silent for this long, plus the time for its body at [`MIN_BYTES_PER_SECOND`].
const SILENCE: Duration = Duration::from_secs(10);
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// Signing and encrypting megabytes would delay the node's own thread.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("lograft-s3")
        .enable_all()
        .build()
        .expect("failed to start the S3 runtime")
});

#[derive(Debug)]
pub(super) struct S3 {
    client: AmazonS3,
    prefix: Path,
}

impl S3 {
    pub(super) fn open(bucket: &str, prefix: &str) -> io::Result<Self> {
        let retry = RetryConfig { max_retries: 2, retry_timeout: SILENCE, ..RetryConfig::default() };
        // Some servers lack the call that deletes several objects.
        let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
        for name in env::vars_os()
            .filter_map(|(name, _)| name.into_string().ok())
            .filter(|name| name.starts_with("AWS_"))
        {
            let (Ok(key), Some(value)) = (name.to_ascii_lowercase().parse(), variable(&name)) else {
                continue;
            };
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
        let client = builder
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_http_connector(Http::new()?)
            .build()
            .map_err(explain)?;
        Ok(Self { client, prefix: Path::parse(prefix).map_err(io::Error::other)? })
    }

    fn run<T: Send + 'static, F>(&self, path: &str, work: impl FnOnce(AmazonS3, Path) -> F) -> Pending<T>
    where
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let work = work(self.client.clone(), self.prefix.parts().chain(Path::from(path).parts()).collect());
        Box::pin(async { RUNTIME.spawn(work).await?.map_err(explain) })
    }
}

impl Bucket for S3 {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        self.run(&path, |client, path| async move { client.put(&path, data.into()).await.map(drop) })
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        self.run(&path, |client, path| async move { client.get(&path).await?.bytes().await })
    }

    fn delete(&self, path: String) -> Pending<()> {
        self.run(&path, |client, path| async move { client.delete(&path).await })
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<(String, u64)>> {
        self.run(&dir, |client, dir| async move {
            let offset = dir.parts().chain([after.into()]).collect();
            let objects: Vec<_> = client.list_with_offset(Some(&dir), &offset).try_collect().await?;
            let inside = format!("{dir}/");
            Ok(objects
                .iter()
                .filter_map(|object| {
                    Some((object.location.as_ref().strip_prefix(&inside)?.to_owned(), object.size))
                })
                .collect())
        })
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.run("", |client, root| async move {
            let dirs = client.list_with_delimiter(Some(&root)).await?.common_prefixes;
            Ok(dirs.iter().filter_map(Path::filename).map(str::to_owned).collect())
        })
    }
}

/// Reduces an error of the library to its cause, and says what to check.
fn explain(error: object_store::Error) -> io::Error {
    const KEYS: &str = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    const HINTS: &[(&str, &str)] = &[
        (
            "/latest/api/token",
            "no credentials were found, in the AWS_* variables or in a role of this machine",
        ),
        ("NoSuchBucket", "create the bucket"),
        ("AccessKey", KEYS),
        ("SignatureDoesNotMatch", KEYS),
        ("HTTP error", "check AWS_ENDPOINT_URL and AWS_REGION"),
    ];
    let (text, cause) = (error.to_string(), wording::root_cause(&error));
    let hint = HINTS
        .iter()
        .find(|(part, _)| text.contains(part))
        .map_or(String::new(), |(_, hint)| format!("; {hint}"));
    let cause =
        cause.trim_start_matches("Server returned non-2xx status code: ").trim_end_matches([':', ' ']);
    io::Error::new(io::Error::from(error).kind(), format!("S3: {cause}{hint}"))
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
        let (path, name) = (variable("AWS_SHARED_CREDENTIALS_FILE"), variable("AWS_PROFILE"));
        let is_explicit = path.is_some() || name.is_some();
        let path = path.map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".aws/credentials")))?;
        Some(Self { path, name: name.unwrap_or_else(|| "default".to_owned()) })
            .filter(|profile| is_explicit || profile.read().is_ok())
    }

    fn read(&self) -> io::Result<AwsCredential> {
        let (text, head) = (fs::read_to_string(&self.path)?, format!("[{}]", self.name));
        let section = text
            .lines()
            .map(str::trim)
            .skip_while(|line| *line != head)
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

#[derive(Clone, Debug)]
struct Http(Client<HttpsConnector<legacy::connect::HttpConnector>, HttpRequestBody>);

impl Http {
    fn new() -> io::Result<Self> {
        let roots = match variable("AWS_CA_BUNDLE") {
            Some(path) => Arc::new(tls::load_ca_roots(path.as_ref()).map_err(io::Error::other)?),
            // An http:// endpoint needs none.
            None => tls::system_roots().unwrap_or_else(|_| Arc::new(RootCertStore::empty())),
        };
        let config = ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(config.with_root_certificates(roots).with_no_client_auth());
        Ok(Self(
            Client::builder(TokioExecutor::new()).build(connector.https_or_http().enable_http1().build()),
        ))
    }

    async fn send(
        &self,
        request: HttpRequest,
    ) -> Result<HttpResponse, Box<dyn std::error::Error + Send + Sync>> {
        let sending = Duration::from_secs(request.body().content_length() as u64 / MIN_BYTES_PER_SECOND);
        let (head, mut body) = timeout(SILENCE + sending, self.0.request(request)).await??.into_parts();
        let mut data = Vec::new();
        while let Some(frame) = timeout(SILENCE, body.frame()).await? {
            data.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        // The text of an error can quote the access key and the session token, so only its code is passed on.
        if !head.status.is_success() {
            let text = String::from_utf8_lossy(&data);
            data = text
                .split_once("<Code>")
                .unwrap_or_default()
                .1
                .bytes()
                .take(64)
                .take_while(u8::is_ascii_alphanumeric)
                .collect();
        }
        Ok(HttpResponse::from_parts(head, data.into()))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Every request of a backup may be repeated.
        self.send(request).await.map_err(|error| {
            HttpError::new_boxed(HttpErrorKind::Request, wording::root_cause(&*error).into())
        })
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
