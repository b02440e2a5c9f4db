//! An identity provider on loopback. It signs with ring, and shares no code with the node's verification.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::{StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use lograft_os::clock::now_s;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, RsaPublicKeyComponents};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tonic::codegen::Service as _;

pub(crate) const AUDIENCE: &str = "lograft-test";

pub(crate) fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns `base` with the members of `changes`. A null removes one.
pub(crate) fn with(mut base: Value, changes: Value) -> Value {
    let members = base.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    base
}

type Signer = Box<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

/// A key pair. All RSA keys are the same, because ring cannot generate one.
pub(crate) struct Key {
    pub(crate) jwk: Value,
    sign: Signer,
}

impl Key {
    pub(crate) fn new(id: &str, algorithm: &str) -> Self {
        let (public, sign) = match algorithm {
            "ES256" => ecdsa("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => ecdsa("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            "RS256" => rsa(&signature::RSA_PKCS1_SHA256),
            "RS384" => rsa(&signature::RSA_PKCS1_SHA384),
            "RS512" => rsa(&signature::RSA_PKCS1_SHA512),
            "PS256" => rsa(&signature::RSA_PSS_SHA256),
            "PS384" => rsa(&signature::RSA_PSS_SHA384),
            "PS512" => rsa(&signature::RSA_PSS_SHA512),
            _ => ed25519(),
        };
        Self { jwk: with(public, json!({"kid": id, "alg": algorithm, "use": "sig"})), sign }
    }

    /// Signs a token whose header has these changes.
    pub(crate) fn sign(&self, header: Value, claims: impl AsRef<[u8]>) -> String {
        let header = with(json!({"alg": self.jwk["alg"], "kid": self.jwk["kid"], "typ": "JWT"}), header);
        let message = format!("{}.{}", encode(header.to_string()), encode(claims));
        format!("{message}.{}", encode((self.sign)(message.as_bytes())))
    }
}

fn ecdsa(curve: &str, algorithm: &'static signature::EcdsaSigningAlgorithm) -> (Value, Signer) {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
    let point = &pair.public_key().as_ref()[1..];
    let (x, y) = point.split_at(point.len() / 2);
    let jwk = json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)});
    (jwk, Box::new(move |message| pair.sign(&random, message).unwrap().as_ref().to_vec()))
}

fn ed25519() -> (Value, Signer) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&rand::random::<[u8; 32]>()).unwrap();
    let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key())});
    (jwk, Box::new(move |message| pair.sign(message).as_ref().to_vec()))
}

fn rsa(padding: &'static dyn signature::RsaEncoding) -> (Value, Signer) {
    let pair = RsaKeyPair::from_pkcs8(include_bytes!("test-key.pk8")).unwrap();
    let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
    let sign = move |message: &[u8]| {
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(padding, &SystemRandom::new(), message, &mut signature).unwrap();
        signature
    };
    (json!({"kty": "RSA", "n": encode(n), "e": encode(e)}), Box::new(sign))
}

/// What a provider serves, and what it has been asked.
pub(crate) struct State {
    pub(crate) discovery: Value,
    pub(crate) keys: Vec<Value>,
    pub(crate) userinfo: Value,
    pub(crate) is_down: bool,
    /// The ID token of each unused code.
    pub(crate) codes: BTreeMap<String, String>,
    pub(crate) paths: Vec<String>,
    /// The form of the last exchange of a code, with its `authorization` header.
    pub(crate) exchange: BTreeMap<String, String>,
}

pub(crate) struct Provider {
    pub(crate) url: String,
    pub(crate) port: u16,
    /// The key with which it signs unless a test names another.
    pub(crate) key: Key,
    state: Arc<Mutex<State>>,
}

impl Provider {
    pub(crate) async fn start() -> Self {
        Self::start_at("http://127.0.0.1", None).await
    }

    pub(crate) async fn start_at(host: &str, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let url = format!("{host}:{port}/realm");
        let key = Key::new("first", "ES256");
        let discovery = json!({
            "issuer": url,
            "jwks_uri": format!("{url}/keys"),
            "authorization_endpoint": format!("{url}/authorize"),
            "token_endpoint": format!("{url}/token"),
            "userinfo_endpoint": format!("{url}/userinfo"),
        });
        let state = Arc::new(Mutex::new(State {
            discovery,
            keys: vec![key.jwk.clone()],
            userinfo: json!({}),
            is_down: false,
            codes: BTreeMap::new(),
            paths: Vec::new(),
            exchange: BTreeMap::new(),
        }));

        let shared = Arc::clone(&state);
        let router = Router::new().fallback(move |request| respond(Arc::clone(&shared), request));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, tls.clone(), router.clone()));
            }
        });
        Self { url, port, key, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// How often the keys were requested.
    pub(crate) fn fetches(&self) -> usize {
        self.state().paths.iter().filter(|path| path.ends_with("/keys")).count()
    }

    /// Returns valid claims for the subject `job`, with these changes.
    pub(crate) fn claims(&self, changes: Value) -> String {
        with(json!({"iss": self.url, "aud": AUDIENCE, "sub": "job", "exp": now_s() + 3600}), changes)
            .to_string()
    }

    pub(crate) fn token(&self, changes: Value) -> String {
        self.key.sign(json!({}), self.claims(changes))
    }
}

async fn serve(stream: tokio::net::TcpStream, tls: Option<TlsAcceptor>, router: Router) -> Option<()> {
    let stream: Box<dyn lograft_net::Duplex> = match tls {
        Some(tls) => Box::new(tls.accept(stream).await.ok()?),
        None => Box::new(stream),
    };
    let service =
        hyper::service::service_fn(move |request: Request<_>| router.clone().call(request.map(Body::new)));
    http1::Builder::new().serve_connection(TokioIo::new(stream), service).await.ok()
}

async fn respond(state: Arc<Mutex<State>>, request: Request) -> (StatusCode, String) {
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    let mut state = state.lock().unwrap();
    state.paths.push(head.uri.path().to_owned());
    let document = match head.uri.path() {
        _ if state.is_down => return (StatusCode::SERVICE_UNAVAILABLE, String::new()),
        "/realm/.well-known/openid-configuration" => state.discovery.clone(),
        "/realm/keys" => json!({"keys": state.keys}),
        "/realm/policies" if head.uri.query() == Some("p=keys") => json!({"keys": state.keys}),
        "/realm/userinfo" if head.headers["authorization"] == "Bearer access" => state.userinfo.clone(),
        "/realm/token" => {
            let form: Uri = format!("/?{}", str::from_utf8(&body).unwrap()).parse().unwrap();
            state.exchange = Query::try_from_uri(&form).unwrap().0;
            if let Some(authorization) = head.headers.get("authorization") {
                state.exchange.insert("authorization".to_owned(), authorization.to_str().unwrap().to_owned());
            }
            let code = state.exchange["code"].clone();
            match state.codes.remove(&code) {
                Some(id_token) => json!({"id_token": id_token, "access_token": "access"}),
                None => return (StatusCode::BAD_REQUEST, json!({"error": "invalid_grant"}).to_string()),
            }
        }
        _ => return (StatusCode::NOT_FOUND, String::new()),
    };
    (StatusCode::OK, document.to_string())
}
