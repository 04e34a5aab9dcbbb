//! The binary `skiffctl`, a client with the commands of `kubectl`.

fn main() -> std::process::ExitCode {
    skiff_cli::skiffctl::main()
}
