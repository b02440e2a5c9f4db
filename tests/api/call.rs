//! A request to any method, independent of the protocol.

use std::fmt;
use std::sync::LazyLock;

use bytes::Bytes;
use lograft::proto::{DESCRIPTOR_SET, etcd};
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage, Value};

pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("valid descriptors"));

pub(crate) static ETCD_POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(etcd::DESCRIPTOR_SET).expect("valid descriptors"));

/// The methods of etcd's API.
pub(crate) fn etcd_methods() -> Vec<MethodDescriptor> {
    ETCD_POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// The methods of Lograft's own API on the client port.
pub(crate) fn methods() -> Vec<MethodDescriptor> {
    let services = POOL
        .services()
        .filter(|s| s.package_name() == "lograft.v1" && !["Dialback", "Raft", "Repair"].contains(&s.name()));
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Http,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Call {
    /// The service and method, such as `Kv/Set`, or `etcd.KV/Put` for etcd's API.
    pub(crate) name: &'static str,
    pub(crate) method: MethodDescriptor,
    pub(crate) message: DynamicMessage,
    /// Replaces the method's HTTP route, such as `HEAD /v1/kv/{key}`.
    pub(crate) route: Option<&'static str>,
    /// An additional HTTP header line.
    pub(crate) header: Option<String>,
}

/// Parses a request in protobuf's text format.
pub(crate) fn call(name: &'static str, text: &str) -> Call {
    let (service, method) = name.split_once('/').expect("SERVICE/METHOD");
    let service = match service.strip_prefix("etcd.") {
        Some(service) => ETCD_POOL.services().find(|known| known.name() == service),
        None => POOL.get_service_by_name(&format!("lograft.v1.{service}")),
    };
    let method = service.expect(name).methods().find(|known| known.name() == method).expect(name);
    let message = DynamicMessage::parse_text_format(method.input(), text)
        .unwrap_or_else(|error| panic!("{name} {text}: {error}"));
    Call { name, method, message, route: None, header: None }
}

impl Call {
    pub(crate) fn with_route(self, route: &'static str) -> Self {
        Self { route: Some(route), ..self }
    }

    /// Adds an HTTP header line, unless it is empty.
    pub(crate) fn with_header(self, header: &str) -> Self {
        Self { header: (!header.is_empty()).then(|| header.to_owned()), ..self }
    }

    pub(crate) fn with_field(mut self, name: &str, value: Value) -> Self {
        self.message.set_field_by_name(name, value);
        self
    }

    /// The same request with `key_bytes` instead of `key`, and likewise for all such pairs of fields.
    pub(crate) fn with_bytes(mut self) -> Self {
        move_text_to_bytes(&mut self.message);
        self
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.name.starts_with("etcd.")
    }

    pub(crate) fn supports(&self, protocol: Protocol) -> bool {
        match protocol {
            Protocol::Grpc => self.route.is_none() && self.header.is_none(),
            Protocol::Http => !self.is_etcd() || crate::api::gateway::path(self).is_some(),
        }
    }

    /// All distinct encodings of the request.
    pub(crate) fn encodings(&self) -> Vec<(Protocol, Self)> {
        let bytes = self.clone().with_bytes();
        let mut all = vec![(Protocol::Grpc, self.clone()), (Protocol::Http, self.clone())];
        if bytes != *self {
            // A URL does not distinguish text from bytes.
            all.extend(crate::api::http::has_json_body(self).then(|| (Protocol::Http, bytes.clone())));
            all.push((Protocol::Grpc, bytes));
        }
        all.retain(|(protocol, call)| call.supports(*protocol));
        all
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = self.route.unwrap_or_default();
        let header = self.header.as_deref().unwrap_or_default();
        write!(f, "{} {{{:.500}}} {route} {header}", self.name, self.message.to_text_format())
    }
}

fn move_text_to_bytes(message: &mut DynamicMessage) {
    let fields: Vec<_> = message.take_fields().collect();
    for (field, mut value) in fields {
        match &mut value {
            Value::Message(inner) => move_text_to_bytes(inner),
            Value::List(items) => {
                items.iter_mut().filter_map(Value::as_message_mut).for_each(move_text_to_bytes);
            }
            _ => {}
        }
        match (message.descriptor().get_field_by_name(&format!("{}_bytes", field.name())), value) {
            (Some(bytes), Value::String(text)) => message.set_field(&bytes, Value::Bytes(Bytes::from(text))),
            (_, value) => message.set_field(&field, value),
        }
    }
}

/// 0 or 1, in a fixed sequence that does not correlate with any column of a table.
pub(crate) fn coin(index: usize) -> usize {
    index.count_ones() as usize % 2
}

/// Every combination of one part from each list, joined by spaces.
pub(crate) fn product(lists: &[&[&str]]) -> Vec<String> {
    lists.iter().fold(vec![String::new()], |heads, parts| {
        heads.iter().flat_map(|head| parts.iter().map(move |part| format!("{head} {part}"))).collect()
    })
}
