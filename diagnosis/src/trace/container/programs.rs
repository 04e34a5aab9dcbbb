//! Suggests the program that the user meant, if a container's command names a program that its
//! image does not contain.

use crate::names::nearest;

/// Programs that many images contain. A trace cannot list the files of an image, so it compares a
/// missing program with these names.
const COMMON_PROGRAMS: &[&str] = &[
    "bash",
    "cat",
    "curl",
    "dotnet",
    "echo",
    "flask",
    "gunicorn",
    "httpd",
    "java",
    "mysql",
    "nginx",
    "node",
    "npm",
    "nslookup",
    "perl",
    "php",
    "ping",
    "postgres",
    "psql",
    "python",
    "python3",
    "redis-cli",
    "redis-server",
    "ruby",
    "sh",
    "sleep",
    "tail",
    "touch",
    "uvicorn",
    "wget",
];

/// Pairs of a program that small images often lack, and a program that can replace it.
const REPLACEMENTS: &[(&str, &str)] =
    &[("bash", "sh"), ("curl", "wget"), ("python", "python3"), ("pip", "pip3")];

/// Shorter names, such as `ssh` and `npx`, often differ from another program in only one letter.
const MIN_MISTYPED_NAME_BYTES: usize = 4;

/// Returns advice that names a replacement for `program`, which was not found. `program` may be a
/// name or a path.
pub(super) fn suggest_program(program: &str) -> Option<String> {
    let name = match program.rsplit_once('/') {
        None => program,
        Some((directory, name)) if directory.ends_with("bin") => name,
        // A file in any other directory is the user's own program.
        Some(_) => return None,
    };
    if let Some((_, replacement)) = REPLACEMENTS.iter().find(|(missing, _)| *missing == name) {
        return Some(format!("Use {replacement}, because the image does not contain {program}."));
    }
    if COMMON_PROGRAMS.contains(&name) {
        return (name != program).then(|| {
            format!("Change {program} to {name}, so that the program is searched for in PATH.")
        });
    }
    if name.len() < MIN_MISTYPED_NAME_BYTES {
        return None;
    }
    let similar = nearest(name, COMMON_PROGRAMS.iter().copied())?;
    // A longer name, such as `node-exporter`, is another program and not a typo.
    let is_typo = similar.len().abs_diff(name.len()) <= 1;
    is_typo
        .then(|| format!("Did you mean {similar}? Change the program from {program} to {similar}."))
}
