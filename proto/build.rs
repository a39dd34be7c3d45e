//! Compiles the .proto files with `protox`, so that no `protoc` is needed.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    let files = [
        "quorate/v1/kv.proto",
        "quorate/v1/admin.proto",
        "quorate/v1/watch.proto",
        "quorate/v1/lease.proto",
        "quorate/v1/access.proto",
        "quorate/v1/backup.proto",
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
        "quorate/internal/v1/archive.proto",
        "quorate/internal/v1/eventual.proto",
        "quorate/internal/v1/log.proto",
        "quorate/internal/v1/peer.proto",
    ];
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, [root])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    // Reflection exposes only the public API.
    let public = protox::compile(&files[..6], [root])?;
    std::fs::write(out.join("quorate_v1.bin"), prost::Message::encode_to_vec(&public))?;
    let etcd = protox::compile(&files[6..9], [root])?;
    std::fs::write(out.join("etcd_v3.bin"), prost::Message::encode_to_vec(&etcd))?;
    let mut rpcs = Vec::new();
    for file in public.file.iter().chain(&etcd.file) {
        for service in &file.service {
            let service_path = format!("/{}.{}", file.package(), service.name());
            let prefix = if file.package() == "quorate.v1" { "" } else { "Etcd" };
            rpcs.extend(service.method.iter().map(|method| {
                let name = format!("{prefix}{}{}", service.name(), method.name());
                let path = format!("{service_path}/{}", method.name());
                (name, path, method.server_streaming())
            }));
        }
    }
    std::fs::write(out.join("rpcs.rs"), rpcs_source(&rpcs))?;
    tonic_prost_build::configure()
        .codec_path("crate::codec::SmallBufferCodec")
        .bytes(".")
        // Ordered maps give each message a deterministic encoding, so runs can be replayed and compared.
        .btree_map(".")
        .boxed(".quorate.v1.KeyValue.typed")
        .boxed(".quorate.internal.v1.Envelope.body.forward")
        .boxed(".quorate.internal.v1.Envelope.body.forward_response")
        .boxed(".quorate.internal.v1.Envelope.body.status_response")
        .boxed(".quorate.internal.v1.Envelope.body.snapshot")
        .boxed(".quorate.internal.v1.Envelope.body.eventual")
        .boxed(".quorate.internal.v1.Envelope.body.eventual_response")
        .boxed(".quorate.internal.v1.Envelope.body.events")
        .boxed(".quorate.internal.v1.Envelope.body.events_response")
        .boxed(".quorate.internal.v1.Envelope.body.etcd")
        .boxed(".quorate.internal.v1.Envelope.body.etcd_answer")
        .boxed(".quorate.internal.v1.Envelope.body.transaction")
        .boxed(".quorate.internal.v1.Envelope.body.transaction_answer")
        .boxed(".quorate.internal.v1.Envelope.body.backup")
        .boxed(".quorate.internal.v1.Envelope.body.backup_answer")
        .boxed(".quorate.internal.v1.Command.operation.load")
        .boxed(".quorate.internal.v1.Command.operation.update")
        .boxed(".quorate.internal.v1.WriteProposal.command")
        .boxed(".quorate.internal.v1.Command.checked")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Generates an enum of all RPCs of all services, so that a `match` on it must handle each one.
fn rpcs_source(rpcs: &[(String, String, bool)]) -> String {
    let lines = |line: fn(&(String, String, bool)) -> String| -> String {
        rpcs.iter().map(line).collect::<Vec<_>>().join("\n")
    };
    format!(
        "/// A client-facing RPC of Quorate's or etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {{
{}
}}

impl Rpc {{
    /// All RPCs.
    pub const ALL: &'static [Rpc] = &[
{}
    ];

    /// The RPC's path, `/package.Service/Method`.
    pub const fn path(self) -> &'static str {{
        match self {{
{}
        }}
    }}

    /// Looks up an RPC by its path.
    pub fn of_path(path: &str) -> Option<Rpc> {{
        Some(match path {{
{}
            _ => return None,
        }})
    }}

    /// Whether the RPC is server-streaming.
    pub const fn answers_with_stream(self) -> bool {{
        match self {{
{}
        }}
    }}
}}
",
        lines(|(name, ..)| format!("    {name},")),
        lines(|(name, ..)| format!("        Rpc::{name},")),
        lines(|(name, path, _)| format!("            Rpc::{name} => {path:?},")),
        lines(|(name, path, _)| format!("            {path:?} => Rpc::{name},")),
        lines(|(name, _, streams)| format!("            Rpc::{name} => {streams},")),
    )
}
