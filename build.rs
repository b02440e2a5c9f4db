//! The build script of `crates/proto`, which has symlinks to this file and to `proto/`. It generates the messages, gRPC
//! clients and JSON codecs without `protoc`.
//!
//! The crate's `src/json.rs` documents the JSON mapping and includes the generated code. The lists below hold the
//! exceptions to that mapping; other fields and messages need no entry here.
//!
//! Caveat: repeated ids, bytes and enums are not supported yet. The code generated for such a field does not compile.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost::Message as _;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor};

const PROTOS: [&str; 7] = [
    "lograft/v1/kv.proto",
    "lograft/v1/history.proto",
    "lograft/v1/import.proto",
    "lograft/v1/settings.proto",
    "lograft/v1/lease.proto",
    "lograft/v1/cluster.proto",
    "lograft/v1/auth.proto",
];
const PEER_PROTO: &str = "lograft/v1/raft.proto";
const ETCD_PROTOS: [&str; 5] =
    ["etcd/auth.proto", "etcd/kv.proto", "etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
const PACKAGE: &str = "lograft.v1.";

/// The requests that are accepted as HTTP bodies. Only these and their nested messages get deserializers.
const BODIES: [&str; 10] = [
    "TxnRequest",
    "ApplyRequest",
    "ImportRequest",
    "CopyRequest",
    "DescribeRequest",
    "LoginRequest",
    "SignInRequest",
    "ChangePasswordRequest",
    "ChangeAuthRequest",
    "MemberChangeRequest",
];

/// The responses without a JSON form. All other responses and their nested messages get serializers.
const WITHOUT_JSON: [&str; 2] = ["BackupChunk", "PipelineResponse"];

/// Field names, grouped by message. The name of a text field also covers its `_bytes` counterpart.
type Fields = &'static [(&'static str, &'static [&'static str])];

/// Fields that are omitted from a response if they are 0, false or empty.
const OMITTED_IF_DEFAULT: Fields = &[
    ("KeyValue", &["lease", "type"]),
    ("DeleteRangeResponse", &["prev_kvs", "more"]),
    (
        "WatchResponse",
        &["coalesced", "restart", "fragment", "lineage_id", "more_prefixes", "ancestors", "schemas_digest"],
    ),
    ("Event", &["cause", "user", "message"]),
    ("Change", &["cause", "message"]),
    ("SchemaChange", &["json_compacted"]),
    ("Schema", &["overrides"]),
    ("ChangesResponse", &["next_page_token", "compacted_through"]),
    ("KeyVersion", &["lease", "value_compacted", "type", "value_masked"]),
    ("Description", &["description", "types", "choices", "default_json"]),
    ("DescribeResponse", &["more_names"]),
    ("UndoKey", &["deadline_lost", "schema"]),
    ("TimeToLiveResponse", &["more"]),
    ("ListedTtl", &["lease"]),
    ("LeaseInfo", &["owner", "name", "granted_s"]),
    ("StatusResponse", &["leader_id", "others", "write_blockers", "incidents", "set_aside"]),
    ("OtherMember", &["error"]),
    ("Role", &["ranges"]),
    (
        "ShowAuthResponse",
        &["users_with_password", "rate_limits", "rules", "issuers", "bindings", "blocked_users"],
    ),
    ("Issuer", &["ca_pem", "jwks", "client_id", "client_secret", "scopes"]),
    ("RateLimit", &["user", "address", "refusals"]),
    ("NodeSamples", &["error"]),
    ("TreeEntry", &["keys", "lease"]),
    ("LockCandidate", &["since_ms", "lease_name", "owner"]),
    ("PortStatus", &["certificate_expires", "ca_expires", "ca_hash"]),
    ("MemberListResponse", &["leader_id"]),
    ("MemberChangeResponse", &["leader_id"]),
    ("Member", &["waits_for", "copy_urls", "rejoin_times_ms", "rejoin_waits_for", "lacks_memory"]),
    ("Token", &["expires_in_s", "created_s", "expires_s"]),
];

/// Fields that are omitted from a keys-only response.
const STORED_VALUES: Fields = &[("KeyValue", &["value"]), ("KeyVersion", &["value"])];

/// Fields that are serialized by a handwritten `write_MESSAGE_FIELD` function in `src/json.rs`.
const WRITTEN_BY_HAND: Fields =
    &[("Event", &["kv"]), ("TimeToLiveResponse", &["kvs"]), ("StatusResponse", &["latencies"])];

/// Fields that are required in a request.
const REQUIRED: Fields = &[
    ("MemberChangeRequest", &["changes"]),
    ("AddMember", &["name", "peer_urls"]),
    ("PromoteMember", &["member"]),
    ("RemoveMember", &["member"]),
    ("UpdateMember", &["member"]),
    ("Schema", &["prefix", "json"]),
    ("ImportRequest", &["files"]),
    ("Role", &["name"]),
    ("User", &["name"]),
    ("Token", &["sha256"]),
    ("Password", &["user", "password"]),
    ("LoginRequest", &["user", "password"]),
    ("SignInRequest", &["issuer", "code", "code_verifier", "redirect_uri"]),
    ("ChangePasswordRequest", &["old_password", "new_password"]),
    ("Issuer", &["name", "url"]),
    ("Binding", &["name", "issuer", "claims", "roles"]),
    ("Claim", &["name", "value"]),
];

/// Fields that are rejected in a request, because they belong to the enclosing transaction or to a response.
const REFUSED: Fields = &[
    ("SetRequest", &["if_mod_revision", "if_lease", "request_id", "issued_revision", "message"]),
    ("DeleteRequest", &["if_mod_revision", "if_lease", "request_id", "issued_revision", "message"]),
    ("DeleteRangeRequest", &["limit", "if_lease", "request_id", "issued_revision", "message"]),
    ("Token", &["created_s", "expires_s"]),
    ("RateLimit", &["refusals"]),
    ("Issuer", &["key_source", "key_ids"]),
];

/// Request fields for which `null` is accepted and means "absent".
const NULLABLE: Fields = &[
    ("SetRequest", &["value"]),
    ("Compare", &["value", "version", "create_revision", "mod_revision", "lease"]),
    ("KeyPermission", &["prefix"]),
    ("Role", &["quota", "used"]),
];

/// Messages that a handwritten `check_MESSAGE` function in `src/json.rs` validates after parsing.
const CHECKED_BY_HAND: [&str; 3] = ["SetRequest", "KeyChange", "ChangeAuthRequest"];

/// Messages with a password or a token. `src/lib.rs` gives them a `Debug` that omits it.
const WITH_SECRETS: [&str; 6] =
    ["LoginRequest", "LoginResponse", "Password", "ChangePasswordRequest", "SignInRequest", "Issuer"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let all = protox::compile(PROTOS.into_iter().chain([PEER_PROTO]), ["proto"])?;
    fs::write(out.join("lograft_descriptor.bin"), all.encode_to_vec())?;
    let descriptors = protox::compile(PROTOS, ["proto"])?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    fs::write(out.join("json.rs"), json(&pool))?;
    // Keys and values are shared, not copied: bytes fields become `bytes::Bytes`.
    let builder = tonic_build::configure().build_server(false).bytes(".lograft.v1");
    builder.skip_debug(WITH_SECRETS.map(|name| format!(".{PACKAGE}{name}"))).compile_fds(descriptors)?;
    if env::var_os("CARGO_FEATURE_SERVER").is_some() {
        compile_peer_protocol(&out)?;
        compile_etcd_protocol(&out)?;
    }
    Ok(())
}

/// Generates the peer protocol, which only a node needs.
fn compile_peer_protocol(out: &Path) -> Result<(), Box<dyn Error>> {
    let peers = out.join("peers");
    fs::create_dir_all(&peers)?;
    let peer_descriptors = protox::compile([PEER_PROTO], ["proto"])?;
    tonic_build::configure().out_dir(peers).bytes(".lograft.v1").compile_fds(peer_descriptors)?;
    Ok(())
}

/// Generates the messages of etcd's API, which only a node needs.
fn compile_etcd_protocol(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(ETCD_PROTOS, ["proto"])?;
    fs::write(out.join("etcd_descriptor.bin"), descriptors.encode_to_vec())?;
    tonic_build::configure().build_client(false).build_server(false).bytes(".").compile_fds(descriptors)?;
    Ok(())
}

/// Generates the JSON serializers for responses and the deserializers for request bodies.
fn json(pool: &DescriptorPool) -> String {
    let message = |name: &str| pool.get_message_by_name(&format!("{PACKAGE}{name}")).expect(name);
    let lists = [OMITTED_IF_DEFAULT, STORED_VALUES, WRITTEN_BY_HAND, REQUIRED, REFUSED, NULLABLE];
    for (name, fields) in lists.concat() {
        for field in fields {
            assert!(message(name).get_field_by_name(field).is_some(), "{name} has no field {field}");
        }
    }
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let responses =
        methods.map(|method| method.output()).filter(|output| !WITHOUT_JSON.contains(&output.name()));
    let writers = with_parts(responses.collect()).map(|message| writer(&message));
    let readers = with_parts(BODIES.map(message).into()).map(|message| reader(&message));
    writers.chain(readers).chain([field_table(pool)]).collect()
}

/// Generates `FIELDS`, the table of how each field appears in JSON.
fn field_table(pool: &DescriptorPool) -> String {
    let fields = pool.all_messages().flat_map(|message| message.fields().collect::<Vec<_>>());
    let row = |field: FieldDescriptor| {
        let is_paired =
            field.parent_message().fields().filter(|other| stem(other) == stem(&field)).count() > 1;
        let is_conditional = [OMITTED_IF_DEFAULT, WRITTEN_BY_HAND].iter().any(|list| is_in(list, &field));
        format!(
            "Field {{ full_name: {:?}, number: {}, proto_type: \"{:?}\", name: {:?}, is_id: {}, \
             is_always_written: {}, is_required: {}, is_refused: {}, is_nullable: {} }},\n",
            field.full_name(),
            field.number(),
            field.kind(),
            json_name(&field),
            is_id(&field),
            !(is_paired || is_conditional || field.supports_presence()),
            is_in(REQUIRED, &field),
            is_in(REFUSED, &field),
            is_in(NULLABLE, &field),
        )
    };
    let rows: String = fields.map(row).collect();
    format!("/// The JSON form of every field of the client API.\npub static FIELDS: &[Field] = &[{rows}];\n")
}

/// Returns the given messages and all messages nested in them, without duplicates.
fn with_parts(mut unvisited: Vec<MessageDescriptor>) -> impl Iterator<Item = MessageDescriptor> {
    let mut all = BTreeMap::new();
    while let Some(message) = unvisited.pop() {
        if all.insert(message.full_name().to_owned(), message.clone()).is_none() {
            unvisited.extend(message.fields().filter_map(|field| field.kind().as_message().cloned()));
        }
    }
    all.into_values()
}

/// Generates the serializer of a message.
fn writer(message: &MessageDescriptor) -> String {
    let path = rust_path(message.full_name());
    let fields: String = message.fields().map(|field| write_field(&field) + "\n").collect();
    format!(
        "impl Response for {path} {{
            fn write<O: SerializeMap>(&self, object: &mut O, values: Values) -> Result<(), O::Error> {{
                {fields}
                Ok(())
            }}
        }}
        impl Serialize for {path} {{
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {{
                Object(self, Values::Shown).serialize(serializer)
            }}
        }}\n"
    )
}

/// Generates the statement that serializes a field.
fn write_field(field: &FieldDescriptor) -> String {
    let message = field.parent_message();
    let name = field.name();
    if is_in(WRITTEN_BY_HAND, field) {
        return format!("write_{}_{name}(self, object)?;", snake_case(message.name()));
    }
    // A text field and its `_bytes` counterpart form one JSON field, at the position of the text field.
    let sibling = |name: &str| message.get_field_by_name(name).filter(|_| oneof(field).is_none());
    if stem(field) != name && sibling(stem(field)).is_some() {
        return String::new();
    }
    if sibling(&format!("{name}_bytes")).is_some_and(|bytes| bytes.kind() == Kind::Bytes) {
        let write = format!(
            r#"write_text_or_bytes(object, ("{name}", &self.r#{name}), ("{name}64", &self.{name}_bytes))?;"#
        );
        // A value that was dropped from history must not look like an empty one, and a masked one must not appear.
        let flags = ["compacted", "masked"].into_iter().filter_map(|flag| sibling(&format!("{name}_{flag}")));
        let write = flags.fold(write, |write, flag| format!("if !self.{} {{ {write} }}", flag.name()));
        let is_stored = is_in(STORED_VALUES, field);
        return if is_stored { format!("if values == Values::Shown {{ {write} }}") } else { write };
    }
    let value = match field.kind() {
        Kind::Message(_) if field.is_list() => "&Objects(value, values)".to_owned(),
        Kind::Message(_) => "&Object(value, values)".to_owned(),
        Kind::Enum(_) => format!("self.r#{name}().as_str_name()"),
        Kind::Bytes => "&Base64(value.clone())".to_owned(),
        _ if is_id(field) => "&id_text(*value)".to_owned(),
        _ => "value".to_owned(),
    };
    let write = format!("object.serialize_entry({:?}, {value})?;", json_name(field));
    if let Some(oneof) = oneof(field) {
        format!("if let Some({}(value)) = &self.r#{} {{ {write} }}", variant(&oneof, field), oneof.name())
    } else if field.supports_presence() {
        format!("if let Some(value) = &self.r#{name} {{ {write} }}")
    } else if is_in(OMITTED_IF_DEFAULT, field) {
        format!("let value = &self.r#{name}; if !is_default(value) {{ {write} }}")
    } else {
        format!("let value = &self.r#{name}; {write}")
    }
}

/// Generates the deserializer of a message.
fn reader(message: &MessageDescriptor) -> String {
    let path = rust_path(message.full_name());
    let fields = || message.fields().filter(|field| !is_in(REFUSED, field));
    let names: Vec<_> = fields().map(|field| json_name(&field)).collect();
    let required: Vec<_> =
        fields().filter(|field| is_in(REQUIRED, field)).map(|field| json_name(&field)).collect();
    let is_choice = message.oneofs().len() == 1 && fields().all(|field| oneof(&field).is_some());
    let arm = |field| format!("{:?} => {{ {} }}\n", json_name(&field), read_field(&field));
    let arms: String = fields().map(arm).collect();
    let check = if CHECKED_BY_HAND.contains(&message.name()) {
        format!("check_{}(self, given)", snake_case(message.name()))
    } else {
        "Ok(())".to_owned()
    };
    format!(
        "impl Request for {path} {{
            const FIELDS: &[&str] = &{names:?};
            const REQUIRED: &[&str] = &{required:?};
            const IS_CHOICE: bool = {is_choice};
            fn read<'de, O: MapAccess<'de>>(&mut self, name: &str, object: &mut O) -> Result<bool, O::Error> {{
                match name {{
                    {arms}
                    _ => unreachable!(\"the name is one of FIELDS\"),
                }}
                Ok(true)
            }}
            fn check(&self, given: &[&str]) -> Result<(), &'static str> {{ {check} }}
        }}
        impl<'de> Deserialize<'de> for {path} {{
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {{
                deserializer.deserialize_map(Reader(Self::default()))
            }}
        }}\n"
    )
}

/// Generates the statements that deserialize a field.
fn read_field(field: &FieldDescriptor) -> String {
    let name = field.name();
    let pattern = match field.kind() {
        Kind::Bytes => "Base64(value)",
        _ if is_id(field) => "Id(value)",
        _ => "value",
    };
    let read = if is_in(NULLABLE, field) {
        format!("let Some({pattern}) = object.next_value()? else {{ return Ok(false) }};")
    } else {
        format!("let {pattern} = object.next_value()?;")
    };
    let value = match field.kind() {
        Kind::Enum(descriptor) => {
            format!(
                "named::<_, O::Error>(value, {}::from_str_name)?.into()",
                rust_path(descriptor.full_name())
            )
        }
        _ => "value".to_owned(),
    };
    let store = if let Some(oneof) = oneof(field) {
        let variant = variant(&oneof, field);
        let oneof = oneof.name();
        format!("choose::<_, O::Error>({oneof:?}, &mut self.r#{oneof}, {variant}({value}))?;")
    } else if field.supports_presence() {
        format!("self.r#{name} = Some({value});")
    } else if matches!(stem(field), "start" | "end") {
        format!("self.r#{name} = {value}; check_bound::<O::Error>(self.r#{name}.as_ref())?;")
    } else {
        format!("self.r#{name} = {value};")
    };
    read + &store
}

fn is_in(list: Fields, field: &FieldDescriptor) -> bool {
    let message = field.parent_message().name();
    list.iter().any(|(name, fields)| *name == message && fields.contains(&stem(field)))
}

/// Whether the field is an id, which may use all 64 bits and is therefore a string in JSON.
fn is_id(field: &FieldDescriptor) -> bool {
    let last_word = field.name().rsplit('_').next();
    field.kind() == Kind::Uint64 && matches!(last_word, Some("id" | "lease" | "incarnation"))
}

/// The field's name, without the `_bytes` suffix of a bytes field: `key` for `key_bytes`.
fn stem(field: &FieldDescriptor) -> &str {
    field.name().strip_suffix("_bytes").filter(|_| field.kind() == Kind::Bytes).unwrap_or(field.name())
}

fn json_name(field: &FieldDescriptor) -> String {
    if field.kind() == Kind::Bytes { format!("{}64", stem(field)) } else { field.name().to_owned() }
}

/// The `oneof` that contains the field, ignoring the synthetic `oneof` of an `optional` field.
fn oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    field.containing_oneof().filter(|_| !field.field_descriptor_proto().proto3_optional())
}

/// The path of the enum variant that prost generates for a `oneof` field.
fn variant(oneof: &OneofDescriptor, field: &FieldDescriptor) -> String {
    format!("{}::{}", rust_path(oneof.full_name()), camel_case(field.name()))
}

/// The path of the type that prost generates for a message, enum or `oneof`.
fn rust_path(full_name: &str) -> String {
    let mut names: Vec<_> =
        full_name.strip_prefix(PACKAGE).expect("there is one package").split('.').collect();
    let name = camel_case(names.pop().expect("split yields at least one item"));
    let modules: String = names.into_iter().map(|parent| snake_case(parent) + "::").collect();
    format!("v1::{modules}{name}")
}

fn camel_case(name: &str) -> String {
    name.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect()
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
