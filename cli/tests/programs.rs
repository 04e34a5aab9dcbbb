//! Starts both programs. For this test Cargo builds them with the libraries of all other tests,
//! which is how `make demo` and `make test` get them.

use std::process::Command;

#[test]
fn each_program_names_itself_and_refuses_an_unknown_flag() {
    for (name, program) in
        [("skiff", env!("CARGO_BIN_EXE_skiff")), ("skiffctl", env!("CARGO_BIN_EXE_skiffctl"))]
    {
        let run = |flag| Command::new(program).env_clear().arg(flag).output().unwrap();
        let help = run("--help");
        let usage = format!("Usage: {name} ");
        assert!(help.status.success(), "{help:?}");
        assert!(String::from_utf8_lossy(&help.stdout).contains(&usage), "{help:?}");
        assert_eq!(run("--no-such-flag").status.code(), Some(2), "{name}");
    }
}
