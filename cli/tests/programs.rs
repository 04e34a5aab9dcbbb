//! Runs the binaries `skiff` and `skiffctl`. Because of this test, Cargo builds both binaries
//! together with the libraries of all other tests. `make demo` and `make test` get the binaries in
//! this way.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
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

#[test]
fn the_startup_probe_of_a_gateway_succeeds_only_after_its_signal() {
    let pod = format!("probed-{}", std::process::id());
    let probe = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_skiff"));
        command.env_clear().env("SKIFF_POD_NAME", &pod);
        command.args(&skiff_api::gateway::STARTUP_PROBE[1..]).output().unwrap()
    };
    let too_early = probe();
    assert_eq!(too_early.status.code(), Some(1), "{too_early:?}");

    let address = SocketAddr::from_abstract_name(format!("skiff-gateway/started/{pod}")).unwrap();
    let _signal = UnixListener::bind_addr(&address).unwrap();
    let started = probe();
    assert!(started.status.success() && started.stdout.is_empty(), "{started:?}");
}
