//! The programs that tests run.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// Where scripts/install-dependencies puts the programs that Debian lacks.
pub const TEST_TOOLS: &str = "/usr/local/lib/isopod-test-tools/bin";

/// The program under test: the one that `ISOPOD_PROGRAM` names, or else cargo's. Its file must be called `isopod`.
pub fn isopod() -> &'static str {
    static NAMED: LazyLock<Option<String>> = LazyLock::new(|| {
        let path = std::env::var_os("ISOPOD_PROGRAM").filter(|path| !path.is_empty())?;
        let path = std::fs::canonicalize(path).expect("ISOPOD_PROGRAM names a file");
        Some(path.display().to_string())
    });
    NAMED.as_deref().unwrap_or(env!("CARGO_BIN_EXE_isopod"))
}

/// The value of `PATH`, with these directories before its own.
pub fn path_with(directories: &[impl AsRef<Path>]) -> String {
    let first: String = directories.iter().map(|path| format!("{}:", path.as_ref().display())).collect();
    first + &std::env::var("PATH").expect("PATH is set")
}

/// What curl prints, errors included. A shell reads `arguments`.
pub fn curl(arguments: &str) -> String {
    let script = format!("exec 2>&1; curl -gsS --noproxy '*' -m 10 {arguments}");
    let output = Command::new("sh").args(["-c", &script]).output().expect("run sh");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
