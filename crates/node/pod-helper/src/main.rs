//! The executable of the pod helper, which containerd runs as its shim and CNI plugins. The code is in the library.

fn main() -> std::process::ExitCode {
    pod_helper::main()
}
