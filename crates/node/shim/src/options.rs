//! The options of the runtime type `io.containerd.runc.v2`.

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Result};
use crate::messages::Any;

pub const TYPE: &str = "containerd.runc.v1.Options";

/// As JSON, this is the bundle's `options.json`, which containerd's shim reads and writes too. The aliases are the
/// names in containerd's configuration.
#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    #[prost(bool)]
    #[serde(alias = "NoPivotRoot")]
    pub no_pivot_root: bool,
    #[prost(bool)]
    #[serde(alias = "NoNewKeyring")]
    pub no_new_keyring: bool,
    #[prost(string)]
    #[serde(alias = "ShimCgroup")]
    pub shim_cgroup: String,
    #[prost(uint32)]
    #[serde(alias = "IoUid")]
    pub io_uid: u32,
    #[prost(uint32)]
    #[serde(alias = "IoGid")]
    pub io_gid: u32,
    #[prost(string)]
    #[serde(alias = "BinaryName")]
    pub binary_name: String,
    #[prost(string)]
    #[serde(alias = "Root")]
    pub root: String,
    #[prost(string)]
    #[serde(alias = "CriuPath")]
    pub criu_path: String,
    #[prost(bool)]
    #[serde(alias = "SystemdCgroup")]
    pub systemd_cgroup: bool,
    /// Applied by containerd, which passes it on as the checkpoint to restore.
    #[prost(string)]
    criu_image_path: String,
    #[prost(string)]
    #[serde(alias = "CriuWorkPath")]
    pub criu_work_path: String,
    /// Applied by containerd, to find a sandbox's shim.
    #[prost(string)]
    task_api_address: String,
    #[prost(uint32)]
    task_api_version: u32,
}

/// What containerd sends for other runtime types. Up to 1.6.20 it ignores `runtime_path`, so this shim has to be the type.
#[derive(Message)]
struct GenericOptions {
    #[prost(string, tag = "2")]
    config_path: String,
}

impl Options {
    /// Takes runc's options, or generic ones whose `ConfigPath` is a data URL with runc's.
    pub fn unpack(packed: Option<&Any>) -> Result<Options> {
        if let Some(generic) = packed.filter(|packed| packed.is("runtimeoptions.v1.Options"))
            && let generic = GenericOptions::decode(generic.value.as_slice())?
            && let Some(json) = generic.config_path.strip_prefix("data:application/json,")
        {
            return serde_json::from_str(json).map_err(|error| {
                Code::InvalidArgument.error(format!("invalid options in ConfigPath: {error}"))
            });
        }
        unpack(packed, TYPE)
    }

    pub fn binary(&self) -> &str {
        if self.binary_name.is_empty() { "runc" } else { &self.binary_name }
    }
}

/// Decodes options of the named type. Another type or an unknown field is refused, since it would have no effect.
pub fn unpack<T: Message + Default>(packed: Option<&Any>, name: &str) -> Result<T> {
    let Some(packed) = packed.filter(|packed| !packed.value.is_empty()) else {
        return Ok(T::default());
    };
    if !packed.is(name) {
        return Err(Code::InvalidArgument.error(format!(
            "options of the type {} are not supported; use the runtime type io.containerd.runc.v2",
            packed.type_url
        )));
    }

    let options = T::decode(packed.value.as_slice())?;
    if options.encoded_len() != packed.value.len() {
        return Err(Code::InvalidArgument.error(format!("{name} has an option that Isopod's shim lacks")));
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_honoured_or_refused() {
        let cases: [(&str, &[u8], _); 7] = [
            (TYPE, b"\x32\x04crun\x48\x01", Some(("crun", true))),
            ("type.googleapis.com/containerd.runc.v1.Options", b"\x48\x01", Some(("runc", true))),
            ("runtimeoptions.v1.Options", b"", Some(("runc", false))),
            ("runtimeoptions.v1.Options", b"\x12\x02/a", None),
            (
                "runtimeoptions.v1.Options",
                b"\x12\x2cdata:application/json,{\"SystemdCgroup\":true}",
                Some(("runc", true)),
            ),
            (TYPE, b"\x78\x01", None),
            (TYPE, b"\x32\x04cr", None),
        ];
        for (type_url, value, expected) in cases {
            let packed = Any { type_url: type_url.into(), value: value.into() };
            let options = Options::unpack(Some(&packed)).ok();
            let found = options.as_ref().map(|options| (options.binary(), options.systemd_cgroup));
            assert_eq!(found, expected, "{packed:?}");
        }
    }

    #[test]
    fn the_options_file_of_containerds_shim_is_read() {
        let options: Options = serde_json::from_str(r#"{"binary_name":"crun","root":"/r"}"#).unwrap();
        assert_eq!((options.binary(), options.root.as_str()), ("crun", "/r"));
    }
}
