//! The part of the OCI runtime spec that an ordinary sandbox uses. Any other field fails the parsing, which leaves
//! the sandbox to the OCI runtime. Fields of the type `IgnoredAny` concern things that the process does not get.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Spec<'a> {
    pub oci_version: &'a str,
    pub process: Process<'a>,
    pub root: Root<'a>,
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub mounts: Vec<Mount<'a>>,
    pub annotations: BTreeMap<String, String>,
    pub linux: Linux<'a>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Process<'a> {
    pub user: User,
    pub args: Vec<&'a str>,
    pub cwd: &'a str,
    #[serde(default)]
    pub rlimits: Vec<Rlimit<'a>>,
    pub no_new_privileges: bool,
    pub oom_score_adj: Option<i32>,
    #[serde(default, rename = "env")]
    _environment: IgnoredAny,
    #[serde(default, rename = "capabilities")]
    _capabilities: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    #[serde(default)]
    pub additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rlimit<'a> {
    pub r#type: &'a str,
    pub soft: u64,
    pub hard: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Root<'a> {
    pub path: &'a str,
    pub readonly: bool,
}

/// The process gets none of its mounts, so their other fields do not matter.
#[derive(Deserialize)]
pub struct Mount<'a> {
    pub destination: &'a str,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Linux<'a> {
    #[serde(default)]
    pub sysctl: BTreeMap<String, String>,
    pub resources: Resources,
    pub cgroups_path: &'a str,
    pub namespaces: Vec<Namespace<'a>>,
    pub seccomp: Option<Seccomp<'a>>,
    #[serde(default)]
    pub masked_paths: Vec<&'a str>,
    #[serde(default, rename = "readonlyPaths")]
    _readonly_paths: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    pub cpu: Cpu,
    #[serde(default, rename = "devices")]
    _devices: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cpu {
    pub shares: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Namespace<'a> {
    pub r#type: &'a str,
    pub path: Option<&'a str>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Seccomp<'a> {
    pub default_action: &'a str,
    pub syscalls: Vec<SeccompRule<'a>>,
    #[serde(default, rename = "architectures")]
    _architectures: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeccompRule<'a> {
    pub names: Vec<&'a str>,
    pub action: &'a str,
    #[serde(default)]
    pub args: Vec<IgnoredAny>,
    #[serde(default, rename = "errnoRet")]
    _errno: IgnoredAny,
}
