//! JSON Schemas of request and response bodies, from the proto descriptors and [`lograft_proto::json::FIELDS`].

use lograft_proto::DESCRIPTOR_SET;
use lograft_proto::json::{FIELDS, Field};
use prost_reflect::{DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

/// A message has different rules as a request and as a response, and so has a schema for each.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

/// Collects the schemas that a description refers to.
pub(super) struct Schemas {
    pool: DescriptorPool,
    components: Map<String, Value>,
}

impl Schemas {
    pub(super) fn new() -> Self {
        let pool = DescriptorPool::decode(DESCRIPTOR_SET).expect("the compiled protos should be valid");
        Self { pool, components: Map::new() }
    }

    pub(super) fn into_components(self) -> Map<String, Value> {
        self.components
    }

    /// Adds the schema of a request body, and returns a reference to it.
    pub(super) fn request(&mut self, name: &str) -> Value {
        self.reference(name, Direction::Request)
    }

    /// Adds the schema of a response body, and returns a reference to it.
    pub(super) fn response(&mut self, name: &str) -> Value {
        self.reference(name, Direction::Response)
    }

    pub(super) fn field(&self, message: &str, name: &str) -> Option<FieldDescriptor> {
        self.message(message)?.get_field_by_name(name)
    }

    /// The comment of a message; empty if there is none.
    pub(super) fn message_comment(&self, name: &str) -> String {
        self.message(name).map(|message| comment(&message.parent_file(), message.path())).unwrap_or_default()
    }

    fn message(&self, name: &str) -> Option<MessageDescriptor> {
        self.pool.get_message_by_name(&format!("lograft.v1.{name}"))
    }

    fn reference(&mut self, name: &str, direction: Direction) -> Value {
        let suffix = if direction == Direction::Request && !name.ends_with("Request") { "Input" } else { "" };
        let component = format!("{name}{suffix}");
        if !self.components.contains_key(&component) {
            // Reserve the name first, because messages may be recursive.
            self.components.insert(component.clone(), Value::Null);
            self.components[&component] = match self.message(name) {
                Some(message) => self.message_schema(&message, direction),
                None => self.document_schema(name),
            };
        }
        json!({ "$ref": format!("#/components/schemas/{component}") })
    }

    fn message_schema(&mut self, message: &MessageDescriptor, direction: Direction) -> Value {
        let is_request = direction == Direction::Request;
        let mut properties = Map::new();
        let mut required = Vec::new();
        for field in message.fields() {
            let form = form(&field);
            if is_request && form.is_refused {
                continue;
            }
            if field.full_name() == "lograft.v1.StatusResponse.latencies" {
                let by_stage = json!({ "type": "object", "additionalProperties": unsigned(u64::MAX) });
                properties.insert("p99_us".to_owned(), described(by_stage, field_comment(&field)));
                continue;
            }
            let mut schema = self.value_schema(&field, direction);
            if field.is_list() {
                schema = json!({ "type": "array", "items": schema });
            }
            if is_request && form.is_nullable {
                schema = json!({ "anyOf": [schema, { "type": "null" }] });
            }
            properties.insert(form.name.to_owned(), described(schema, field_comment(&field)));
            let is_required = if is_request { form.is_required } else { form.is_always_written };
            if is_required {
                required.push(form.name);
            }
        }
        let mut schema = json!({ "type": "object", "properties": properties, "required": required });
        if is_request {
            schema["additionalProperties"] = false.into();
        }
        if message.oneofs().any(|oneof| oneof.fields().len() == message.fields().len()) {
            schema["minProperties"] = 1.into();
            schema["maxProperties"] = 1.into();
        }
        described(schema, self.message_comment(message.name()))
    }

    /// The schema of a field's value, or of one item if the field is repeated.
    fn value_schema(&mut self, field: &FieldDescriptor, direction: Direction) -> Value {
        match field.kind() {
            Kind::Message(message) => self.reference(message.name(), direction),
            Kind::Enum(values) => {
                let names: Vec<_> = values.values().map(|value| value.name().to_owned()).collect();
                json!({ "type": "string", "enum": names })
            }
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String if matches!(field.name(), "start" | "end") => {
                json!({ "type": "string", "minLength": 1 })
            }
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "format": "byte", "contentEncoding": "base64" }),
            Kind::Uint64 if is_id(field) && direction == Direction::Request => {
                json!({ "anyOf": [id(), unsigned(u64::MAX)] })
            }
            Kind::Uint64 if is_id(field) => id(),
            Kind::Uint64 => unsigned(u64::MAX),
            Kind::Uint32 => unsigned(u32::MAX.into()),
            kind => panic!("{} has no JSON Schema: it is {kind:?}", field.full_name()),
        }
    }

    /// The schema of a response that is not a proto message. A test compares these with real responses.
    fn document_schema(&mut self, name: &str) -> Value {
        let text = |description: &str| json!({ "type": "string", "description": description });
        let (properties, required): (Value, &[&str]) = match name {
            "Error" => (
                json!({
                    "code": text("The gRPC status code, such as NOT_FOUND."),
                    "reason": text("The stable reason, such as KEY_NOT_FOUND. New reasons may be added."),
                    "message": text("An explanation for people, which may change."),
                    "oldest_revision": described(
                        unsigned(u64::MAX),
                        "With COMPACTED: the oldest revision that can be read.".to_owned(),
                    ),
                }),
                &["code", "reason", "message"],
            ),
            "Cluster" => (
                json!({
                    "leader": text("The leader's name; absent if no leader is known."),
                    "health": { "type": "string", "enum": ["healthy", "degraded", "unhealthy"] },
                    "findings": { "type": "array", "items": self.response("Finding") },
                    "nodes": { "type": "array", "items": self.response("OtherMember") },
                }),
                &["health", "findings", "nodes"],
            ),
            "Finding" => (
                json!({
                    "grade": { "type": "string", "enum": ["warning", "error"] },
                    "member": text("The affected member; absent if there are several or none."),
                    "text": text("The problem and its remedy."),
                }),
                &["grade", "text"],
            ),
            "Version" => (
                json!({
                    "lograft": text("The version of the program."),
                    "api": text("The version of this API."),
                    "etcdserver": text("The etcd version that the node reports."),
                    "etcdcluster": text("`etcdserver` with a patch level of 0."),
                }),
                &["lograft", "api", "etcdserver", "etcdcluster"],
            ),
            "Health" => (
                json!({
                    "health": { "type": "string", "enum": ["true", "false"] },
                    "reason": text("Why the check failed; empty if it succeeded."),
                }),
                &["health", "reason"],
            ),
            "OpenApi" => return json!({ "type": "object" }),
            _ => panic!("{name} has no JSON Schema"),
        };
        json!({ "type": "object", "properties": properties, "required": required })
    }
}

fn form(field: &FieldDescriptor) -> &'static Field {
    FIELDS.iter().find(|form| form.full_name == field.full_name()).expect("FIELDS should list every field")
}

pub(super) fn is_id(field: &FieldDescriptor) -> bool {
    form(field).is_id
}

/// The schema of an id, which is text because JavaScript would round it.
pub(super) fn id() -> Value {
    json!({ "type": "string", "pattern": "^[0-9]+$" })
}

pub(super) fn unsigned(maximum: u64) -> Value {
    json!({ "type": "integer", "format": "uint64", "minimum": 0, "maximum": maximum })
}

/// The comment of a field; empty if there is none.
pub(super) fn field_comment(field: &FieldDescriptor) -> String {
    comment(&field.parent_file(), field.path())
}

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text = locations.find(|location| location.path == path).map_or("", |found| found.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn described(mut schema: Value, description: String) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}
