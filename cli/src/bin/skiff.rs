//! `skiff`: master, node, and lab in one program.

#[global_allocator]
static ALLOCATOR: skiff_malloc::Allocator = skiff_malloc::Allocator;

fn main() -> std::process::ExitCode {
    skiff_cli::skiff::main()
}
