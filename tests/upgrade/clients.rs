//! TLS connections and password logins, for both APIs.

use std::error::Error;

use lograft_client::{Options, RawClient, v1};
use lograft_harness::etcd::Etcd;
use lograft_harness::pause;
use lograft_net::{ConnectFuture, Duplex};
use lograft_proto::etcd::etcdserverpb as pb;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

pub(super) const USER: &str = "app";
pub(super) const PASSWORD: &str = "open sesame";

#[derive(Clone, Copy, Debug)]
pub(super) enum Api {
    Lograft,
    Etcd,
}

/// Endpoints and credentials.
#[derive(Clone)]
pub(super) struct Dialer(pub(super) Options);

impl Dialer {
    /// Returns a dialer for one of the endpoints.
    pub(super) fn only(&self, member: usize) -> Self {
        Self(Options { endpoints: vec![self.0.endpoints[member].clone()], ..self.0.clone() })
    }

    pub(super) fn with_token(&self, token: String) -> Self {
        Self(Options { token: Some(token), ..self.0.clone() })
    }

    /// Logs in as [`USER`], and returns a dialer with the token of that login.
    pub(super) async fn login(&self, api: Api) -> Self {
        let mut anonymous = Self(Options { token: None, ..self.0.clone() });
        let token = match api {
            Api::Lograft => {
                let login = v1::LoginRequest { user: USER.into(), password: PASSWORD.into() };
                RawClient::login(&anonymous.0, login).await.expect("the login succeeds").token
            }
            Api::Etcd => loop {
                let login = pb::AuthenticateRequest { name: USER.into(), password: PASSWORD.into() };
                let client = anonymous.next_etcd().await;
                match client.call::<pb::AuthenticateResponse>("Auth/Authenticate", login).await {
                    Ok(response) => break response.token,
                    Err(status) => back_off(&status).await,
                }
            },
        };
        self.with_token(token)
    }

    /// Returns a client that retries and fails over by itself.
    pub(super) fn lograft(&self) -> RawClient {
        RawClient::new(&self.0).expect("valid options")
    }

    /// Makes new clients try the next endpoint first.
    pub(super) fn rotate(&mut self) {
        self.0.endpoints.rotate_left(1);
    }

    /// Connects to the next endpoint that is up.
    pub(super) async fn next_etcd(&mut self) -> Etcd {
        loop {
            self.rotate();
            match self.connect_etcd().await {
                Ok(client) => return client,
                Err(_) => pause().await,
            }
        }
    }

    async fn connect_etcd(&self) -> Result<Etcd, tonic::transport::Error> {
        let address = self.0.endpoints[0].replace("https://", "");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a URL");
        let connector = self.0.tls.connector().expect("valid TLS files");
        let connect = move || -> ConnectFuture {
            let address = address.clone();
            let connector = connector.clone();
            Box::pin(async move {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                let tls = connector.connect(tcp.peer_addr()?.ip().into(), tcp).await?;
                Ok(Box::new(tls) as Box<dyn Duplex>)
            })
        };

        let client = Etcd::over(lograft_net::channel(endpoint, Box::new(connect)).await?);
        Ok(match &self.0.token {
            Some(token) => client.with("token", token),
            None => client,
        })
    }
}

/// Waits before a call of etcd's API is retried. Panics unless a restart or an election explains its failure.
pub(super) async fn back_off(status: &Status) {
    let is_disconnected = status.source().is_some();
    assert!(is_disconnected || status.code() == Code::Unavailable, "{status:?}");
    pause().await;
}
