//! The shim in the settings of one of containerd's runtime handlers.

use std::path::Path;
use std::process::Command;

use cri::SHARED_PROCESSES_ANNOTATION;
use serde_json::{Value, json};

use super::runtimes::RUNC_SHIM;

/// The file name of Isopod's shim.
pub const OWN_SHIM: &str = "containerd-shim-isopod-v2";

/// The containerd setting that names Isopod's shim.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum ShimSetting {
    /// The type stays that of containerd's shim, for which alone containerd passes on runc's options and asks for features.
    #[default]
    RuntimePath,
    /// For the versions that read `runtime_path` and ignore it. Of the options they pass on only `ConfigPath`, which gets all
    /// others as a data URL. Unlike a file, that is stored with each pod and cannot change under it.
    RuntimeType,
}

impl ShimSetting {
    /// A wrong guess fails the trial.
    pub(super) fn for_program(containerd: &Path) -> ShimSetting {
        let printed = Command::new(containerd).arg("--version").output().map(|output| output.stdout);
        ShimSetting::for_version(&String::from_utf8_lossy(&printed.unwrap_or_default()))
    }

    fn for_version(line: &str) -> ShimSetting {
        let version = line.split_whitespace().nth(2).unwrap_or_default().trim_start_matches('v');
        let numbers = version.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
        match Vec::from_iter(numbers)[..] {
            [1, 6, 0..=20, ..] | [1, 7, 0..=1, ..] => ShimSetting::RuntimeType,
            _ => ShimSetting::RuntimePath,
        }
    }
}

fn is_own_shim(setting: &Value) -> bool {
    setting.as_str().is_some_and(|path| Path::new(path).ends_with(OWN_SHIM))
}

pub(super) fn has_own_shim(handler: &Value) -> bool {
    is_own_shim(&handler["runtime_path"]) || is_own_shim(&handler["runtime_type"])
}

/// The handler's OCI runtime, as a name or path. `None` if it has a shim of another kind.
pub(super) fn oci_program(handler: &Value) -> Option<&str> {
    let program = handler["options"]["BinaryName"].as_str().filter(|name| !name.is_empty());
    let runs_one = handler["runtime_type"] == RUNC_SHIM || has_own_shim(handler);
    runs_one.then_some(program.unwrap_or("runc"))
}

/// The file name of the handler's [`oci_program`].
pub(super) fn oci_runtime(handler: &Value) -> Option<&str> {
    oci_program(handler)?.rsplit('/').next()
}

/// Gives a handler of runc or crun this shim, unless it names another.
pub(super) fn set_own_shim(handler: &mut Value, shim: &Path, setting: ShimSetting) {
    let names_another = handler["runtime_path"].as_str().is_some_and(|path| !path.is_empty());
    if names_another
        || !matches!(oci_runtime(handler), Some("runc" | "crun"))
        || !handler["options"].is_object()
    {
        return;
    }

    match setting {
        ShimSetting::RuntimePath => handler["runtime_path"] = shim.to_string_lossy().into(),
        ShimSetting::RuntimeType => {
            handler["runtime_type"] = shim.to_string_lossy().into();
            handler["options"]["ConfigPath"] = format!("data:application/json,{}", handler["options"]).into();
        }
    }
    match &mut handler["pod_annotations"] {
        Value::Array(passed_on) => passed_on.push(SHARED_PROCESSES_ANNOTATION.into()),
        unset => *unset = json!([SHARED_PROCESSES_ANNOTATION]),
    }
}

/// Installers such as NVIDIA's copy the default handler and change its `BinaryName`, which would have no effect beside a copy of
/// [`ShimSetting::RuntimeType`].
pub(super) fn reset_copied_type(handler: &mut Value) {
    if is_own_shim(&handler["runtime_type"]) {
        handler["runtime_type"] = RUNC_SHIM.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_ignore_the_runtime_path_are_recognized() {
        for (version, ignores) in
            [("1.6.20~ds1", true), ("v1.7.0", true), ("1.6.21", false), ("v2.1.4", false)]
        {
            let setting = ShimSetting::for_version(&format!("containerd containerd.io {version} 2806fc1"));
            assert_eq!(setting == ShimSetting::RuntimeType, ignores, "{version}");
        }
    }

    #[test]
    fn a_shim_named_by_the_type_gets_its_options_and_is_not_copied() {
        let mut handler = json!({"runtime_type": RUNC_SHIM, "options": {"BinaryName": "crun"}});
        set_own_shim(&mut handler, &Path::new("/d").join(OWN_SHIM), ShimSetting::RuntimeType);
        assert!(has_own_shim(&handler));
        assert_eq!(handler["options"]["ConfigPath"], r#"data:application/json,{"BinaryName":"crun"}"#);

        reset_copied_type(&mut handler);
        assert_eq!(handler["runtime_type"], RUNC_SHIM);
    }
}
