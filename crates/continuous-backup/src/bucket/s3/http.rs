//! The HTTP client for `object_store`: TLS, a proxy, timeouts, and errors without credentials.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector as Tcp;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use lograft_net::{tls, wording};
use lograft_runtime::sanitize::sanitize;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;

use super::retries::Retries;
use super::variable;

/// A request fails if the server is silent for this long, plus the time for its body at [`MIN_BYTES_PER_SECOND`].
pub(super) const SILENCE: Duration = Duration::from_secs(10);
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// Enough for a denial by AWS, which names the principal, the action and the resource.
const MAX_EXPLANATION_BYTES: usize = 600;

/// A word of this length without punctuation may be a token or a signature.
const MIN_TOKEN_BYTES: usize = 40;

#[derive(Clone, Debug)]
pub(super) struct Http {
    direct: Client<HttpsConnector<Tcp>, HttpRequestBody>,
    proxy: Option<Arc<Proxy>>,
    retries: Arc<Retries>,
    /// Whether a response has named the version of an object.
    has_seen_versions: Arc<AtomicBool>,
}

/// Only for `https://`, because the services that supply a machine's credentials use `http://`.
#[derive(Debug)]
struct Proxy {
    matcher: Matcher,
    client: Client<HttpsConnector<Tunnel<HttpsConnector<Tcp>>>, HttpRequestBody>,
}

impl Http {
    pub(super) fn new(retries: Retries) -> io::Result<Self> {
        let config = tls_config()?;
        let with_tls =
            || HttpsConnectorBuilder::new().with_tls_config(config.clone()).https_or_http().enable_http1();
        let builder = Client::builder(TokioExecutor::new());
        let mut tcp = Tcp::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(SILENCE / 2));
        let direct = builder.build(with_tls().wrap_connector(tcp));
        let http =
            Self { direct, proxy: None, retries: Arc::new(retries), has_seen_versions: Arc::default() };

        let Some(url) = variable("HTTPS_PROXY").or_else(|| variable("https_proxy")) else {
            return Ok(http);
        };
        let any_server = "https://server".parse().expect("the URL should be valid");
        let proxy = Matcher::builder().https(&url).build().intercept(&any_server);
        let Some(proxy) = proxy.filter(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https")))
        else {
            // The variable may be meant for other programs.
            tracing::warn!("ignoring HTTPS_PROXY, which is no http:// or https:// URL");
            return Ok(http);
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), with_tls().build());
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }

        let exceptions = variable("NO_PROXY").or_else(|| variable("no_proxy")).unwrap_or_default();
        if exceptions == "*" {
            return Ok(http);
        }
        let matcher = Matcher::builder().https(url).no(exceptions).build();
        let client = builder.build(with_tls().wrap_connector(tunnel));
        Ok(Self { proxy: Some(Arc::new(Proxy { matcher, client })), ..http })
    }

    pub(super) fn has_seen_versions(&self) -> bool {
        self.has_seen_versions.load(Ordering::Relaxed)
    }

    async fn send(
        &self,
        request: HttpRequest,
        proxy: Option<&Proxy>,
    ) -> Result<HttpResponse, Box<dyn Error + Send + Sync>> {
        let sending = Duration::from_secs(request.body().content_length() as u64 / MIN_BYTES_PER_SECOND);
        let credentials = credentials(&request);
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let is_signed = request.headers().contains_key("x-amz-date");
        let response = match proxy {
            Some(proxy) => proxy.client.request(request),
            None => self.direct.request(request),
        };
        let (mut head, mut body) = timeout(SILENCE + sending, response).await??.into_parts();
        if is_signed {
            self.retries.answered();
        }
        if head.headers.get("x-amz-version-id").is_some_and(|id| id != "null") {
            self.has_seen_versions.store(true, Ordering::Relaxed);
        }
        let mut data = Vec::new();
        while let Some(frame) = timeout(SILENCE, body.frame()).await? {
            data.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        if head.status.is_success() && is_listing && is_cut(&String::from_utf8_lossy(&data)) {
            // The library would take this page for the last one.
            head.status = 501.try_into()?;
            let why =
                "the listing is cut without a continuation token: the server must support ListObjectsV2";
            return Ok(HttpResponse::from_parts(head, why.to_owned().into()));
        }
        if head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, data.into()));
        }

        let mut text = explanation(&String::from_utf8_lossy(&data), &credentials);
        if let Some(region) = head.headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok())
        {
            text += &format!(" (the bucket's AWS_REGION is {})", sanitize(region, 64));
        }
        if head.status.is_redirection() {
            // The library drops the body of a redirect.
            text += &format!(" (sent as {})", head.status);
            head.status = 421.try_into()?;
        }
        if matches!(head.status.as_u16(), 408 | 429 | 500 | 502..) {
            self.retries.announce(&format!("{} {text}", head.status));
        }
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}

fn tls_config() -> io::Result<ClientConfig> {
    let config = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let config = config.map_err(io::Error::other)?;
    let trust = match variable("AWS_CA_BUNDLE") {
        Some(path) => tls::Trust::load(path.as_ref()).map_err(io::Error::other)?,
        // The system may have no CAs, but an http:// endpoint needs none.
        None => tls::Trust::system(),
    };
    let check = Arc::new(tls::ServerCheck::TrustAndHost(trust));
    Ok(config.dangerous().with_custom_certificate_verifier(check).with_no_client_auth())
}

/// What a server might quote, and no log may contain. The longest come first, because one may contain another.
fn credentials(request: &HttpRequest) -> Vec<String> {
    let header = |name| request.headers().get(name)?.to_str().ok();
    let key_id = header("authorization").and_then(|text| text.split_once("Credential=")?.1.split('/').next());
    let query = request.uri().query().unwrap_or_default();
    let web_identity = query.split('&').find_map(|pair| pair.strip_prefix("WebIdentityToken="));
    let secret_key = variable("AWS_SECRET_ACCESS_KEY");

    let all = [
        header("authorization"),
        header("x-amz-security-token"),
        key_id,
        web_identity,
        secret_key.as_deref(),
    ];
    let mut all: Vec<_> =
        all.into_iter().flatten().filter(|text| !text.is_empty()).map(str::to_owned).collect();
    all.sort_by_key(|text| std::cmp::Reverse(text.len()));
    all
}

/// Returns the text of the first element with this name.
fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

/// Whether a listing has more objects, but no way to ask for them.
fn is_cut(listing: &str) -> bool {
    element(listing, "IsTruncated").is_some_and(|text| text.eq_ignore_ascii_case("true"))
        && element(listing, "NextContinuationToken").is_none_or(str::is_empty)
}

/// Returns the code and the message of an error document. Its other elements repeat the request.
fn explanation(document: &str, credentials: &[String]) -> String {
    let elements: Vec<_> =
        ["Code", "Message"].into_iter().filter_map(|name| element(document, name)).collect();
    let mut text = elements.join(": ");
    for (entity, character) in
        [("&quot;", "\""), ("&#34;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&amp;", "&")]
    {
        text = text.replace(entity, character);
    }

    let words =
        text.split(|character: char| !character.is_ascii_alphanumeric() && !"+/=%".contains(character));
    let tokens: Vec<_> = words.filter(|word| word.len() >= MIN_TOKEN_BYTES).map(str::to_owned).collect();
    for secret in credentials.iter().chain(&tokens) {
        text = text.replace(secret, "[redacted]");
    }
    sanitize(&text, MAX_EXPLANATION_BYTES)
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let proxy = self.proxy.as_deref().filter(|proxy| proxy.matcher.intercept(request.uri()).is_some());
        let route = if proxy.is_some() { " through the proxy" } else { "" };
        // Every request of a backup may be repeated.
        self.send(request, proxy).await.map_err(|error| {
            let cause = wording::root_cause(&*error) + route;
            let kind = if self.retries.allows_retry(&cause) {
                HttpErrorKind::Request
            } else {
                HttpErrorKind::Unknown
            };
            HttpError::new_boxed(kind, cause.into())
        })
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explanation_keeps_the_message_but_no_credential() {
        let signature = "5d".repeat(32);
        let document = format!(
            "<Error><Code>Denied</Code><Message>&quot;AKIA1&quot; sent {signature}</Message><Token>t</Token></Error>"
        );
        assert_eq!(explanation(&document, &["AKIA1".to_owned()]), r#"Denied: "[redacted]" sent [redacted]"#);
        assert_eq!(explanation("<html>AKIA1</html>", &[]), "");
    }
}
