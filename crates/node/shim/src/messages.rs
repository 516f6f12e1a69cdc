//! The protobuf messages between containerd and a shim. A field without a tag has the one after its predecessor's.

use std::time::SystemTime;

use prost::Message;

/// A message with the name of its type.
#[derive(Clone, Message)]
pub struct Any {
    #[prost(string)]
    pub type_url: String,
    #[prost(bytes = "vec")]
    pub value: Vec<u8>,
}

impl Any {
    pub fn pack(type_url: &str, message: &impl Message) -> Self {
        Self { type_url: type_url.to_owned(), value: message.encode_to_vec() }
    }

    /// Compares the type's name, with or without a host before it.
    pub fn is(&self, name: &str) -> bool {
        self.type_url.rsplit('/').next() == Some(name)
    }
}

#[derive(Clone, Copy, Message)]
pub struct Timestamp {
    #[prost(int64)]
    pub seconds: i64,
    #[prost(int32)]
    pub nanos: i32,
}

impl Timestamp {
    pub fn now() -> Self {
        let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self { seconds: elapsed.as_secs() as i64, nanos: elapsed.subsec_nanos() as i32 }
    }
}

#[derive(Clone, Message)]
pub struct Mount {
    #[prost(string)]
    pub kind: String,
    #[prost(string)]
    pub source: String,
    #[prost(string)]
    pub target: String,
    #[prost(string, repeated)]
    pub options: Vec<String>,
}

// The task service

/// Any request or event that names only a container.
#[derive(Clone, Message)]
pub struct ContainerRef {
    #[prost(string)]
    pub id: String,
}

/// Any request or event that names only a process. Without `exec_id`, it is the container's first.
#[derive(Clone, Message)]
pub struct ProcessRef {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub exec_id: String,
}

#[derive(Clone, Message)]
pub struct CreateRequest {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub bundle: String,
    #[prost(message, repeated)]
    pub rootfs: Vec<Mount>,
    #[prost(bool)]
    pub terminal: bool,
    #[prost(string)]
    pub stdin: String,
    #[prost(string)]
    pub stdout: String,
    #[prost(string)]
    pub stderr: String,
    #[prost(string)]
    pub checkpoint: String,
    #[prost(string)]
    pub parent_checkpoint: String,
    #[prost(message)]
    pub options: Option<Any>,
}

#[derive(Clone, Message)]
pub struct ExecRequest {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub exec_id: String,
    #[prost(bool)]
    pub terminal: bool,
    #[prost(string)]
    pub stdin: String,
    #[prost(string)]
    pub stdout: String,
    #[prost(string)]
    pub stderr: String,
    #[prost(message)]
    pub spec: Option<Any>,
}

#[derive(Clone, Message)]
pub struct ResizeRequest {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub exec_id: String,
    #[prost(uint32)]
    pub width: u32,
    #[prost(uint32)]
    pub height: u32,
}

#[derive(Clone, Message)]
pub struct KillRequest {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub exec_id: String,
    #[prost(uint32)]
    pub signal: u32,
    #[prost(bool)]
    pub all: bool,
}

#[derive(Clone, Message)]
pub struct CheckpointRequest {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub path: String,
    #[prost(message)]
    pub options: Option<Any>,
}

#[derive(Clone, Message)]
pub struct CheckpointOptions {
    #[prost(bool)]
    pub exit: bool,
    #[prost(bool)]
    pub open_tcp: bool,
    #[prost(bool)]
    pub external_unix_sockets: bool,
    #[prost(bool)]
    pub terminal: bool,
    #[prost(bool)]
    pub file_locks: bool,
    #[prost(string, repeated)]
    pub empty_namespaces: Vec<String>,
    #[prost(string)]
    pub cgroups_mode: String,
    #[prost(string)]
    pub image_path: String,
    #[prost(string)]
    pub work_path: String,
    #[prost(string)]
    pub parent_path: String,
}

#[derive(Clone, Message)]
pub struct UpdateRequest {
    #[prost(string)]
    pub id: String,
    #[prost(message)]
    pub resources: Option<Any>,
}

/// The answer to `Create` and `Start`.
#[derive(Clone, Message)]
pub struct PidResponse {
    #[prost(uint32)]
    pub pid: u32,
}

#[derive(Clone, Copy, Message)]
pub struct DeleteResponse {
    #[prost(uint32)]
    pub pid: u32,
    #[prost(uint32)]
    pub exit_status: u32,
    #[prost(message)]
    pub exited_at: Option<Timestamp>,
}

#[derive(Clone, Message)]
pub struct StateResponse {
    #[prost(string)]
    pub id: String,
    #[prost(string)]
    pub bundle: String,
    #[prost(uint32)]
    pub pid: u32,
    #[prost(int32)]
    pub status: i32,
    #[prost(string)]
    pub stdin: String,
    #[prost(string)]
    pub stdout: String,
    #[prost(string)]
    pub stderr: String,
    #[prost(bool)]
    pub terminal: bool,
    #[prost(uint32)]
    pub exit_status: u32,
    #[prost(message)]
    pub exited_at: Option<Timestamp>,
    #[prost(string)]
    pub exec_id: String,
}

#[derive(Clone, Message)]
pub struct PidsResponse {
    #[prost(message, repeated)]
    pub processes: Vec<ProcessInfo>,
}

#[derive(Clone, Message)]
pub struct ProcessInfo {
    #[prost(uint32)]
    pub pid: u32,
    #[prost(message)]
    pub info: Option<Any>,
}

#[derive(Clone, Message)]
pub struct ProcessDetails {
    #[prost(string)]
    pub exec_id: String,
}

#[derive(Clone, Message)]
pub struct WaitResponse {
    #[prost(uint32)]
    pub exit_status: u32,
    #[prost(message)]
    pub exited_at: Option<Timestamp>,
}

#[derive(Clone, Message)]
pub struct StatsResponse {
    #[prost(message)]
    pub stats: Option<Any>,
}

#[derive(Clone, Message)]
pub struct ConnectResponse {
    #[prost(uint32)]
    pub shim_pid: u32,
    #[prost(uint32)]
    pub task_pid: u32,
}

// Events

#[derive(Clone, Message)]
pub struct ForwardRequest {
    #[prost(message)]
    pub envelope: Option<Envelope>,
}

#[derive(Clone, Message)]
pub struct Envelope {
    #[prost(message)]
    pub timestamp: Option<Timestamp>,
    #[prost(string)]
    pub namespace: String,
    #[prost(string)]
    pub topic: String,
    #[prost(message)]
    pub event: Option<Any>,
}

#[derive(Clone, Message)]
pub struct TaskCreate {
    #[prost(string)]
    pub container_id: String,
    #[prost(string)]
    pub bundle: String,
    #[prost(message, repeated)]
    pub rootfs: Vec<Mount>,
    #[prost(message)]
    pub io: Option<TaskIo>,
    #[prost(string)]
    pub checkpoint: String,
    #[prost(uint32)]
    pub pid: u32,
}

/// Where a process's standard streams lead: paths or URLs, empty for none.
#[derive(Clone, Message)]
pub struct TaskIo {
    #[prost(string)]
    pub stdin: String,
    #[prost(string)]
    pub stdout: String,
    #[prost(string)]
    pub stderr: String,
    #[prost(bool)]
    pub terminal: bool,
}

#[derive(Clone, Message)]
pub struct TaskStart {
    #[prost(string)]
    pub container_id: String,
    #[prost(uint32)]
    pub pid: u32,
}

#[derive(Clone, Message)]
pub struct TaskExecStarted {
    #[prost(string)]
    pub container_id: String,
    #[prost(string)]
    pub exec_id: String,
    #[prost(uint32)]
    pub pid: u32,
}

#[derive(Clone, Message)]
pub struct TaskExit {
    #[prost(string)]
    pub container_id: String,
    #[prost(string)]
    pub id: String,
    #[prost(uint32)]
    pub pid: u32,
    #[prost(uint32)]
    pub exit_status: u32,
    #[prost(message)]
    pub exited_at: Option<Timestamp>,
}

#[derive(Clone, Message)]
pub struct TaskDelete {
    #[prost(string)]
    pub container_id: String,
    #[prost(uint32)]
    pub pid: u32,
    #[prost(uint32)]
    pub exit_status: u32,
    #[prost(message)]
    pub exited_at: Option<Timestamp>,
}

// Standard input and output of the program

#[derive(Clone, Message)]
pub struct BootstrapParams {
    #[prost(string)]
    pub instance_id: String,
    #[prost(string)]
    pub namespace: String,
    #[prost(string, tag = "5")]
    pub ttrpc_address: String,
    #[prost(message, repeated, tag = "8")]
    pub extensions: Vec<Extension>,
    #[prost(string)]
    pub socket_dir: String,
}

#[derive(Clone, Message)]
pub struct Extension {
    #[prost(message)]
    pub value: Option<Any>,
}

#[derive(Clone, Message)]
pub struct BootstrapResult {
    #[prost(int32)]
    pub version: i32,
    #[prost(string)]
    pub address: String,
    #[prost(string)]
    pub protocol: String,
}

#[derive(Clone, Message)]
pub struct RuntimeInfo {
    #[prost(string)]
    pub name: String,
    #[prost(message)]
    pub version: Option<RuntimeVersion>,
    #[prost(message)]
    pub options: Option<Any>,
    #[prost(message)]
    pub features: Option<Any>,
}

#[derive(Clone, Message)]
pub struct RuntimeVersion {
    #[prost(string)]
    pub version: String,
}

// ttrpc

#[derive(Clone, Message)]
pub struct Request {
    #[prost(string)]
    pub service: String,
    #[prost(string)]
    pub method: String,
    #[prost(bytes = "vec")]
    pub payload: Vec<u8>,
    #[prost(int64)]
    pub timeout_nanos: i64,
}

#[derive(Clone, Message)]
pub struct Response {
    #[prost(message)]
    pub status: Option<Status>,
    #[prost(bytes = "vec")]
    pub payload: Vec<u8>,
}

#[derive(Clone, Message)]
pub struct Status {
    #[prost(int32)]
    pub code: i32,
    #[prost(string)]
    pub message: String,
}
