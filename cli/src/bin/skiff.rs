//! The binary `skiff`, which runs masters, nodes and labs.

fn main() -> std::process::ExitCode {
    skiff_cli::skiff::main()
}
