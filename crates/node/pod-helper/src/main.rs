fn main() -> std::process::ExitCode {
    pod_helper::main()
}
