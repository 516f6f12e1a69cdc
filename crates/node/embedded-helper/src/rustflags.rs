//! For the build script: which of the outer build's compiler flags also apply to the pod helper.

/// Separates the flags in `CARGO_ENCODED_RUSTFLAGS`.
pub const SEPARATOR: &str = "\x1f";

/// The flags that describe the toolchain and the target, or cap lints. Others would undo the helper's profile, or instrument it so
/// that every run writes a file.
const INHERITED: &[&str] = &[
    "--cap-lints=",
    "--remap-path-prefix=",
    "--sysroot=",
    "-Clink-arg",
    "-Clink-self-contained",
    "-Clinker=",
    "-Clinker-f",
    "-Ctarget-",
    "-L",
];

/// The flags of `encoded` to pass on, each joined with its value.
pub fn inherited(encoded: &str) -> Vec<String> {
    let mut words = encoded.split(SEPARATOR);
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let flag = match word {
            "-C" | "-L" => format!("{word}{}", words.next().unwrap_or_default()),
            "--codegen" | "--remap-path-prefix" | "--sysroot" => {
                format!("{word}={}", words.next().unwrap_or_default())
            }
            _ => word.to_owned(),
        };
        flags.push(flag.replacen("--codegen=", "-C", 1));
    }

    flags.retain(|flag| INHERITED.iter().any(|prefix| flag.starts_with(prefix)));
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_toolchain_is_inherited_and_instrumentation_is_not() {
        for (outer, expected) in [
            ("", ""),
            ("-Cprofile-generate=/p -C instrument-coverage -C opt-level=3 -D warnings", ""),
            ("-C profile-use=/p -C link-arg=-fuse-ld=mold", "-Clink-arg=-fuse-ld=mold"),
            ("--sysroot /s -L /l --codegen linker=cc -Clinker-plugin-lto", "--sysroot=/s -L/l -Clinker=cc"),
        ] {
            assert_eq!(inherited(&outer.replace(' ', SEPARATOR)).join(" "), expected);
        }
    }
}
