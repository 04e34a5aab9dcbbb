//! Checks that the programs print only through `skiff_util::console`, which keeps users' text from
//! controlling the terminal.

/// The crates that import the printing macros of `skiff_util::console`.
const PRINTING_CRATES: [&str; 2] = ["cli/src/", "cli/lab/src/"];

/// The files that may bypass the console, each with the reason why that is safe.
const RAW_OUTPUT: &[(&str, &str)] = &[
    ("apiserver/src/monitoring/audit/mod.rs", "prints the audit log as JSON"),
    ("cli/src/skiff/commands/kubeconfig/mod.rs", "prints a kubeconfig, which is YAML"),
    ("cli/src/skiff/commands/lab/slow.rs", "prints lines whose control characters were replaced"),
    ("cli/src/skiff/log/json.rs", "prints the log as JSON"),
    ("cli/src/skiff/mod.rs", "prints a completion script, and a log with escaped fields"),
    ("cli/src/skiffctl/additions/volume/archive.rs", "prints an archive, but not to a terminal"),
    ("cli/src/skiffctl/advanced/kustomize/mod.rs", "prints manifests as YAML"),
    ("cli/src/skiffctl/basic/get.rs", "prints the response of `get --raw`"),
    ("cli/src/skiffctl/other/config/mod.rs", "prints the result of the user's template"),
    ("cli/src/skiffctl/shared/backlog.rs", "prints a container's output"),
    ("cli/src/skiffctl/shared/output.rs", "prints JSON, YAML and the result of a template"),
    ("cli/src/skiffctl/shared/streams.rs", "prints a container's output"),
    ("cli/src/skiffctl/troubleshooting/logs.rs", "prints a container's log"),
    ("gateway/control/src/startup_probe.rs", "prints only its own error"),
    ("gateway/dataplane/src/telemetry/access_log.rs", "prints to the log of a container"),
    ("lib/util/src/files/output.rs", "prints an archive"),
    ("lib/util/src/files/progress.rs", "prints only numbers"),
];

#[test]
fn only_the_console_prints_text() {
    let mut found = Vec::new();
    for (path, code) in crate::product_files() {
        // These are not part of the programs, or are the console itself.
        let is_exempt = path.ends_with("build.rs") && !path.contains("/src/");
        if is_exempt || path.starts_with("lib/util/src/console/") {
            continue;
        }
        let has_macros = PRINTING_CRATES.iter().any(|prefix| path.starts_with(prefix));
        let is_listed = RAW_OUTPUT.iter().any(|(listed, _)| *listed == path);
        if bypasses_console(&code, has_macros) && !is_listed {
            found.push(path);
        }
    }
    assert!(found.is_empty(), "print with the macros of skiff_util::console in {found:#?}");
}

#[test]
fn the_printing_crates_import_the_macros() {
    for directory in PRINTING_CRATES {
        let code = crate::read_product_code(&crate::repository().join(directory).join("lib.rs"));
        assert!(code.contains("#[macro_use]\nextern crate skiff_util"), "{directory}");
    }
}

#[test]
fn only_writing_counts() {
    let cases = [
        ("println!(\"a\"); stdout().is_terminal(); command.stdout(file)", true, false),
        ("eprintln!(\"a\")", false, true),
        ("std::println!(\"a\")", true, true),
        ("writeln!(io::stdout(), \"a\")", true, true),
        ("console::write_raw(text)", true, true),
    ];
    for (code, has_macros, expected) in cases {
        assert_eq!(bypasses_console(code, has_macros), expected, "{code}");
    }
}

/// Whether the code can print text unchanged. `has_macros` says whether the code's crate imports
/// the macros of the console.
fn bypasses_console(code: &str, has_macros: bool) -> bool {
    let code = code.replace(char::is_whitespace, "").replace("().is_terminal()", "");
    let streams = ["stdout()", "stderr()", "io::stdout)", "io::stderr)", "/dev/tty", "write_raw("];
    let macros: &[&str] =
        if has_macros { &["std::print", "std::eprint"] } else { &["print!(", "println!("] };
    streams.iter().chain(macros).any(|text| code.contains(text))
}
