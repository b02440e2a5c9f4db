//! Compiles the protos in pure Rust, and writes the descriptor set to `OUT_DIR` for server reflection. The messages of
//! the client port are in `crates/client`.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

const OF_CLIENTS: [&str; 4] =
    ["lograft/v1/kv.proto", "lograft/v1/lease.proto", "lograft/v1/cluster.proto", "lograft/v1/auth.proto"];
const OF_PEERS: &str = "lograft/v1/raft.proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let all = protox::compile(OF_CLIENTS.into_iter().chain([OF_PEERS]), ["proto"])?;
    fs::write(out.join("lograft_descriptor.bin"), all.encode_to_vec())?;
    let of_clients = protox::compile(OF_CLIENTS, ["proto"])?;
    let services = of_clients.file.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| {
        service.method.iter().map(|method| format!("{}/{}", service.name(), method.name()))
    });
    fs::write(out.join("methods.rs"), format!("{:?}", methods.collect::<Vec<_>>()))?;
    let servers = out.join("servers");
    fs::create_dir_all(&servers)?;
    tonic_build::configure()
        .build_client(false)
        .out_dir(servers)
        .extern_path(".lograft.v1", "::lograft_client::v1")
        // Those who watch share what a node tells them.
        .extern_path(".lograft.v1.WatchResponse", "crate::proto::EncodedWatchResponse")
        .compile_fds(of_clients)?;
    // Commands and log payloads are shared, not copied: bytes fields become `bytes::Bytes`.
    tonic_build::configure().bytes(".lograft.v1").compile_fds(protox::compile([OF_PEERS], ["proto"])?)?;
    Ok(())
}
