//! The maintenance subcommands of `isopod etcd`: saving, reading and restoring snapshots, defragmenting, hashing. Works
//! with any etcd of version 3.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use futures::StreamExt;
use http::uri::PathAndQuery;
use serde_json::json;
use tonic::Request;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::cluster::Owner;
use crate::cluster::identity::{Identity, cluster_id};
use crate::cluster::start::initial_records;
use crate::members::Record;
use crate::{Directory, api, backup, remote};

#[derive(Clone, Debug, Subcommand)]
pub enum Tool {
    /// Save, describe and restore snapshots
    Snapshot {
        #[command(subcommand)]
        command: SnapshotTool,
    },
    /// Reclaim the disk space of deleted and compacted data
    Defrag {
        #[command(flatten)]
        target: Target,
    },
    /// Print the hash of the history up to a revision
    Hashkv {
        #[command(flatten)]
        target: Target,
        /// Revision to hash up to; 0 means the latest
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum SnapshotTool {
    /// Save a snapshot of a running member
    Save {
        #[command(flatten)]
        target: Target,
        path: PathBuf,
    },
    /// Print a snapshot's hash, revision, key count and size
    Status {
        path: PathBuf,
        #[arg(long, short, default_value = "simple")]
        write_out: Format,
    },
    /// Create a data directory from a snapshot saved by Isopod or etcdctl
    Restore(Box<Restore>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Simple,
    Json,
    Table,
}

/// The endpoint of a running member, and the client's credentials.
#[derive(Clone, Debug, Args)]
pub struct Target {
    #[arg(long, env = "ETCDCTL_ENDPOINTS", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// CA bundle used to verify server certificates
    #[arg(long, env = "ETCDCTL_CACERT")]
    pub cacert: Option<PathBuf>,
    /// Client certificate
    #[arg(long, env = "ETCDCTL_CERT")]
    pub cert: Option<PathBuf>,
    #[arg(long, env = "ETCDCTL_KEY")]
    pub key: Option<PathBuf>,
    /// NAME:PASSWORD
    #[arg(long, env = "ETCDCTL_USER")]
    pub user: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct Restore {
    pub path: PathBuf,
    /// Target directory, which must be empty or absent [default: NAME.etcd]
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
    #[arg(long, default_value = "default")]
    pub name: String,
    #[arg(long, value_delimiter = ',', default_value = "http://localhost:2380")]
    pub initial_advertise_peer_urls: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    #[arg(long, default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Skip the integrity check; needed for a file that was copied out of a data directory
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Amount to add to the restored revision
    #[arg(long, default_value_t = 0)]
    pub bump_revision: u64,
    /// Mark all history as compacted, so that watchers relist; needs --bump-revision
    #[arg(long, requires = "bump_revision")]
    pub mark_compacted: bool,
}

/// A connection with the caller's token.
struct Client {
    channel: Channel,
    token: Option<tonic::metadata::AsciiMetadataValue>,
}

fn read(path: Option<&Path>) -> Result<Option<Vec<u8>>> {
    path.map(|path| std::fs::read(path).with_context(|| format!("read {}", path.display()))).transpose()
}

impl Target {
    /// One client for each endpoint.
    async fn clients(&self) -> Result<Vec<(String, Client)>> {
        let mut clients = Vec::new();
        for endpoint in &self.endpoints {
            let tls = self.cacert.is_some() || self.cert.is_some();
            let url = match endpoint.contains("://") {
                true => endpoint.clone(),
                false => format!("{}://{endpoint}", if tls { "https" } else { "http" }),
            };
            let options = remote::Options {
                endpoints: vec![url],
                ca: read(self.cacert.as_deref())?,
                certificate: read(self.cert.as_deref())?,
                key: read(self.key.as_deref())?,
                prefix: None,
            };
            let mut client = Client { channel: remote::channel(&options)?, token: None };
            if let Some(user) = &self.user {
                let (name, password) = user.split_once(':').context("--user: expected NAME:PASSWORD")?;
                let request =
                    api::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
                let answer: api::AuthenticateResponse = client
                    .call("/etcdserverpb.Auth/Authenticate", request)
                    .await
                    .with_context(|| format!("authenticate at {endpoint}"))?;
                client.token = Some(answer.token.parse().context("the token")?);
            }
            clients.push((endpoint.clone(), client));
        }
        Ok(clients)
    }
}

impl Client {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn grpc(&self) -> Result<tonic::client::Grpc<Channel>> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.context("connect")?;
        Ok(grpc)
    }

    async fn call<Q, A>(&self, path: &'static str, message: Q) -> Result<A>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let request = self.request(message);
        let answer =
            self.grpc().await?.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await;
        Ok(answer.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner())
    }
}

/// Runs the subcommand and prints its result.
pub async fn run(tool: Tool) -> Result<()> {
    match tool {
        Tool::Snapshot { command: SnapshotTool::Save { target, path } } => save(&target, &path).await,
        Tool::Snapshot { command: SnapshotTool::Status { path, write_out } } => {
            let status = erased::spawn_blocking(move || backup::status(&path)).await??;
            println!("{}", described(&status, write_out));
            Ok(())
        }
        Tool::Snapshot { command: SnapshotTool::Restore(restore) } => {
            erased::spawn_blocking(move || restored(&restore)).await?
        }
        Tool::Defrag { target } => {
            for (endpoint, client) in target.clients().await? {
                let path = "/etcdserverpb.Maintenance/Defragment";
                let _: api::DefragmentResponse = client.call(path, api::DefragmentRequest {}).await?;
                println!("Finished defragmenting etcd member[{endpoint}]");
            }
            Ok(())
        }
        Tool::Hashkv { target, rev } => {
            for (endpoint, client) in target.clients().await? {
                let request = api::HashKvRequest { revision: rev };
                let answer: api::HashKvResponse =
                    client.call("/etcdserverpb.Maintenance/HashKV", request).await?;
                println!("{endpoint}, {}", answer.hash);
            }
            Ok(())
        }
    }
}

fn described(status: &backup::Status, format: Format) -> String {
    let backup::Status { hash, revision, total_key, total_size, version } = status;
    match format {
        Format::Simple => format!("{hash:x}, {revision}, {total_key}, {total_size}, {version}"),
        Format::Json => json!({
            "hash": hash, "revision": revision, "totalKey": total_key, "totalSize": total_size, "version": version,
        })
        .to_string(),
        Format::Table => format!(
            "hash:       {hash:x}\nrevision:   {revision}\ntotal keys: {total_key}\ntotal size: {total_size} B\n\
             version:    {version}"
        ),
    }
}

/// Streams a snapshot into a file, which is renamed into place once it is complete and its checksum matches.
async fn save(target: &Target, path: &Path) -> Result<()> {
    ensure!(
        target.endpoints.len() == 1,
        "snapshot must be requested to one selected node, not multiple {:?}",
        target.endpoints
    );
    let (_, client) = target.clients().await?.remove(0);
    let mut file =
        atomic_file::Replacement::begin(path, 0o600).with_context(|| format!("write {}", path.display()))?;

    let request = client.request(api::SnapshotRequest {});
    let codec = ProstCodec::<api::SnapshotRequest, api::SnapshotResponse>::default();
    let route = PathAndQuery::from_static("/etcdserverpb.Maintenance/Snapshot");
    let failed = |status: tonic::Status| anyhow::anyhow!("{}", status.message());
    let mut pieces =
        client.grpc().await?.server_streaming(request, route, codec).await.map_err(failed)?.into_inner();
    while let Some(piece) = pieces.next().await {
        file.write_all(&piece.map_err(failed)?.blob)?;
    }

    let saved = file.temporary_path().to_owned();
    let status = erased::spawn_blocking(move || backup::status(&saved)).await?;
    let status = status.context("the received snapshot is incomplete")?;
    file.commit().with_context(|| format!("write {}", path.display()))?;
    println!("Snapshot saved at {} (revision {})", path.display(), status.revision);
    Ok(())
}

fn restored(restore: &Restore) -> Result<()> {
    let mut initial = Vec::new();
    for member in &restore.initial_cluster {
        let (name, url) = member
            .split_once('=')
            .with_context(|| format!("--initial-cluster {member}: expected NAME=URL"))?;
        initial.push((name.to_owned(), url.to_owned()));
    }
    let own = initial.iter().any(|(name, _)| *name == restore.name);
    ensure!(
        own || initial.is_empty(),
        "couldn't find local name {:?} in the initial cluster configuration",
        restore.name
    );
    let data_dir = restore.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", restore.name).into());
    if data_dir.exists() {
        let empty = std::fs::read_dir(&data_dir).is_ok_and(|mut entries| entries.next().is_none());
        ensure!(empty, "data-dir {:?} not empty or could not be read", data_dir.display());
    }
    let mut identity = Identity::new(
        &restore.name,
        &restore.initial_cluster_token,
        restore.initial_advertise_peer_urls.clone(),
        Vec::new(),
    );
    // All members restore the same state: the records that each begins with are the same, too.
    let (own, others): (Vec<Record>, Vec<Record>) = initial_records(&initial, &restore.initial_cluster_token)
        .into_iter()
        .partition(|r| r.name == restore.name);
    if let Some(own) = own.into_iter().next().filter(|_| !others.is_empty()) {
        ensure!(
            own.id == identity.member_id,
            "--initial-advertise-peer-urls {} is not what --initial-cluster has for {}",
            restore.initial_advertise_peer_urls.join(","),
            restore.name
        );
        identity.cluster_id = cluster_id(others.iter().map(|r| r.id).chain([own.id]));
    }
    let owner = Owner { member: identity.member_id, cluster: identity.cluster_id };
    let replicated = !others.is_empty();
    let options = backup::RestoreOptions {
        identity,
        others,
        skip_hash_check: restore.skip_hash_check,
        bump_revision: restore.bump_revision,
        mark_compacted: restore.mark_compacted,
        ..backup::RestoreOptions::default()
    };
    let directory = Directory::open(&data_dir).with_context(|| format!("open {}", data_dir.display()))?;
    let header = backup::restore(&restore.path, &directory, &options)?;
    if replicated {
        crate::recovery::mark_owner(&directory, owner).context("write the data directory")?;
    }
    println!(
        "restored snapshot {} into {} (revision {})",
        restore.path.display(),
        data_dir.display(),
        header.revision
    );
    Ok(())
}
