//! The ways in which test clients send a request: as a single gRPC call, as a gRPC transaction, or over plain HTTP.

use std::io;
use std::time::Duration;

use lograft::client::{Error, Options, RawClient};
use lograft::proto::v1;
use lograft_harness::http::{Connection, Request, Response};
use serde_json::Value;
use tokio::time::timeout;

use crate::faults::history::{Found, KeyRequest, Reply};

/// A client of one node. It reuses its connection until that fails.
pub(crate) enum Transport {
    Grpc(RawClient),
    /// Over gRPC, with each request as a transaction.
    Txn(RawClient),
    Http(Http),
}

impl Transport {
    /// A client that sends single gRPC calls, each with this deadline.
    pub(crate) fn grpc(client_port: u16, deadline: Duration) -> Self {
        Self::Grpc(client(client_port, deadline))
    }

    /// A client that wraps each request in a gRPC transaction with this deadline.
    pub(crate) fn txn(client_port: u16, deadline: Duration) -> Self {
        Self::Txn(client(client_port, deadline))
    }

    /// A client that sends HTTP requests, each with this deadline.
    pub(crate) fn http(client_port: u16, deadline: Duration) -> Self {
        Self::Http(Http { client_port, deadline, connection: None })
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Grpc(_) => "gRPC",
            Self::Txn(_) => "Txn",
            Self::Http(_) => "HTTP",
        }
    }

    /// Sends one request, and classifies its outcome.
    pub(crate) async fn ask(&mut self, key: &str, ask: &KeyRequest) -> Reply {
        match self {
            Self::Grpc(client) => ask_grpc(client, key, ask).await,
            Self::Txn(client) => ask_txn(client, key, ask).await,
            Self::Http(http) => http.ask(key, ask).await,
        }
    }
}

fn client(client_port: u16, deadline: Duration) -> RawClient {
    let options = Options {
        endpoints: vec![format!("127.0.0.1:{client_port}")],
        dial_timeout: deadline,
        command_timeout: deadline,
        ..Options::default()
    };
    RawClient::new(&options).expect("a valid address")
}

/// Sends a request as a transaction. If its condition does not hold, the transaction reads the key instead.
async fn ask_txn(client: &RawClient, key: &str, ask: &KeyRequest) -> Reply {
    use v1::op::Op;
    use v1::op_result::Result as Done;
    let key = key.to_owned();
    let get = |serializable| Op::Get(v1::GetRequest { key: key.clone(), serializable, ..Default::default() });
    let (op, only_if) = match ask.clone() {
        KeyRequest::Get { serializable } => (get(serializable), None),
        KeyRequest::Set { value, only_if } => {
            let set = v1::SetRequest { key: key.clone(), value, prev_kv: true, ..Default::default() };
            (Op::Set(set), only_if)
        }
        KeyRequest::Delete { only_if } => {
            let delete = v1::DeleteRequest { key: key.clone(), prev_kv: true, ..Default::default() };
            (Op::Delete(delete), only_if)
        }
    };
    let compare = only_if.map(|revision| v1::Compare {
        key: key.clone(),
        operand: Some(v1::compare::Operand::ModRevision(revision)),
        ..v1::Compare::default()
    });
    let txn = v1::TxnRequest {
        compare: compare.into_iter().collect(),
        success: vec![v1::Op { op: Some(op) }],
        failure: vec![v1::Op { op: Some(get(false)) }],
        ..Default::default()
    };
    let mut answer = match client.txn(txn).await {
        Ok(answer) => answer,
        Err(Error::UnknownOutcome(why)) if !matches!(ask, KeyRequest::Get { .. }) => {
            return Reply::Unknown { why: why.message };
        }
        Err(Error::Invalid(why)) => panic!("the test sent an invalid request: {why}"),
        Err(error) => return Reply::Refused { why: error.to_string() },
    };
    let revision = revision(answer.header);
    match answer.results.pop().and_then(|result| result.result) {
        Some(Done::Get(got)) if answer.succeeded => Reply::Got { found: found(got.kv), revision },
        Some(Done::Get(got)) => Reply::Mismatch { found: got.kv.map_or(0, |kv| kv.mod_revision) },
        Some(Done::Set(done)) => Reply::Applied { replaced: found(done.prev_kv), revision },
        Some(Done::Delete(done)) => Reply::Applied { replaced: found(done.prev_kv), revision },
        other => panic!("unexpected transaction result: {other:?}"),
    }
}

async fn ask_grpc(client: &RawClient, key: &str, ask: &KeyRequest) -> Reply {
    let key = key.to_owned();
    let answered = match ask.clone() {
        KeyRequest::Get { serializable } => {
            let answer = client.get(v1::GetRequest { key, serializable, ..Default::default() }).await;
            answer.map(|answer| Reply::Got { found: found(answer.kv), revision: revision(answer.header) })
        }
        KeyRequest::Set { value, only_if } => {
            let set =
                v1::SetRequest { key, value, if_mod_revision: only_if, prev_kv: true, ..Default::default() };
            let answer = client.set(set).await;
            answer
                .map(|done| Reply::Applied { replaced: found(done.prev_kv), revision: revision(done.header) })
        }
        KeyRequest::Delete { only_if } => {
            let answer = client
                .delete(v1::DeleteRequest {
                    key,
                    if_mod_revision: only_if,
                    prev_kv: true,
                    ..Default::default()
                })
                .await;
            answer.map(|done| {
                assert_eq!(done.deleted, u64::from(done.prev_kv.is_some()), "deleted and prev_kv disagree");
                Reply::Applied { replaced: found(done.prev_kv), revision: revision(done.header) }
            })
        }
    };
    answered.unwrap_or_else(|error| match error {
        Error::ConditionFailed { found, .. } => Reply::Mismatch { found },
        Error::BadConnection(why) => Reply::Refused { why: why.message },
        Error::Failed(why) | Error::Rejected(why) | Error::Denied(why) => Reply::Refused { why: why.message },
        Error::UnknownOutcome(why) => Reply::Unknown { why: why.message },
        error => panic!("the test sent an invalid request: {error}"),
    })
}

fn found(kv: Option<v1::KeyValue>) -> Found {
    kv.map(|kv| (kv.value, kv.mod_revision))
}

fn revision(header: Option<v1::Header>) -> u64 {
    header.expect("each response has a header").revision
}

/// An HTTP/1.1 client with one connection.
pub(crate) struct Http {
    client_port: u16,
    deadline: Duration,
    connection: Option<Connection>,
}

/// An HTTP response.
struct Answer {
    head: Response,
    body: String,
}

impl Http {
    async fn ask(&mut self, key: &str, ask: &KeyRequest) -> Reply {
        let (method, query, body) = match ask {
            KeyRequest::Get { serializable } => ("GET", format!("?serializable={serializable}"), ""),
            KeyRequest::Set { value, only_if } => ("PUT", condition(*only_if), value.as_str()),
            KeyRequest::Delete { only_if } => ("DELETE", condition(*only_if), ""),
        };
        let request = Request::new(method, &format!("/v1/kv/{key}{query}")).body(body);
        if self.connection.is_none() {
            let connecting = timeout(self.deadline, Connection::open(self.client_port)).await;
            match connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => return Reply::Refused { why: error.to_string() },
            }
        }
        let mut connection = self.connection.take().expect("the connection was made");
        let exchanged = timeout(self.deadline, exchange(&mut connection, request)).await;
        match exchanged.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => {
                self.connection = Some(connection);
                answer.reply(ask)
            }
            Err(error) if matches!(ask, KeyRequest::Get { .. }) => Reply::Refused { why: error.to_string() },
            Err(error) => Reply::Unknown { why: error.to_string() },
        }
    }
}

fn condition(only_if: Option<u64>) -> String {
    let only_if = only_if.map(|revision| format!("&if_mod_revision={revision}"));
    format!("?prev_kv=true{}", only_if.unwrap_or_default())
}

async fn exchange(connection: &mut Connection, request: Request) -> io::Result<Answer> {
    let mut head = connection.send(request).await?;
    let body = String::from_utf8(head.bytes().await?).expect("values are text");
    Ok(Answer { head, body })
}

impl Answer {
    fn reply(self, ask: &KeyRequest) -> Reply {
        match (ask, self.head.status) {
            (KeyRequest::Get { .. }, 200) => {
                let mod_revision = self.number("lograft-mod-revision");
                Reply::Got {
                    revision: self.number("lograft-revision"),
                    found: Some((self.body, mod_revision)),
                }
            }
            (KeyRequest::Get { .. }, 404) => {
                Reply::Got { revision: self.number("lograft-revision"), found: None }
            }
            (KeyRequest::Set { .. } | KeyRequest::Delete { .. }, 200) => {
                let document: Value = serde_json::from_str(&self.body).expect("JSON");
                let number = |value: &Value| value.as_u64().expect("a number");
                let replaced = document
                    .get("prev_kv")
                    .map(|kv| (kv["value"].as_str().expect("text").to_owned(), number(&kv["mod_revision"])));
                Reply::Applied { replaced, revision: number(&document["header"]["revision"]) }
            }
            (KeyRequest::Set { .. } | KeyRequest::Delete { .. }, 412) => {
                Reply::Mismatch { found: self.number("lograft-found-mod-revision") }
            }
            (_, 400) => panic!("the test sent an invalid request: {}", self.body),
            (KeyRequest::Get { .. }, _) => Reply::Refused { why: self.body },
            _ if self.head.is_not_applied() => Reply::Refused { why: self.body },
            _ => Reply::Unknown { why: format!("HTTP {}: {}", self.head.status, self.body.trim_end()) },
        }
    }

    fn number(&self, header: &str) -> u64 {
        let number = self.head.number(header);
        number.unwrap_or_else(|| panic!("HTTP {} without {header}: {}", self.head.status, self.body))
    }
}
