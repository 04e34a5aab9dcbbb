//! Packs the build context of an image: the files of a directory, except those that `.dockerignore`
//! excludes.

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use regex::Regex;

/// The Dockerfile's name in the build context. The Dockerfile is added separately, because it may
/// be outside the build directory.
pub(super) const DOCKERFILE: &str = ".skiffctl.Dockerfile";
const DOCKERIGNORE: &str = ".dockerignore";

/// Writes the build context to `out` as a tar archive. `file` is the Dockerfile, if the user
/// specified one.
pub(super) fn pack_build_context(
    directory: &Path,
    file: Option<&Path>,
    out: impl Write,
) -> anyhow::Result<()> {
    let file = file.map_or_else(|| directory.join("Dockerfile"), Path::to_owned);
    let dockerfile =
        std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let ignore = match std::fs::read(directory.join(DOCKERIGNORE)) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => DOCKERIGNORE.to_owned(),
        Err(error) => return Err(error).context("cannot read .dockerignore"),
    };
    let rules = IgnoreRules::parse(&ignore)?;
    let mut archive = tar::Builder::new(out);
    archive.follow_symlinks(false);
    // Store sparse files as regular files, because Docker rejects the tar entry type for sparse
    // files.
    archive.sparse(false);
    // Add the Dockerfile and `.dockerignore` to the archive, before the other files. Also list the
    // Dockerfile in `.dockerignore`. Docker still reads these two files if they are listed there,
    // but `COPY` does not put them into the image.
    let ignore = format!("{ignore}\n{DOCKERFILE}\n").into_bytes();
    for (name, content) in [(DOCKERFILE, dockerfile), (DOCKERIGNORE, ignore)] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, content.as_slice())?;
    }
    let packed = append_directory_contents(&mut archive, directory, "", &rules);
    match packed.and_then(|()| archive.into_inner()?.flush()) {
        // Docker has stopped reading the build context. Its response contains the reason, so report
        // no error here.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        packed => packed.with_context(|| format!("cannot read {}", directory.display())),
    }
}

/// Adds the files of `directory` and its subdirectories to the archive, except the ignored ones.
/// `prefix` is the directory's path inside the archive.
fn append_directory_contents(
    archive: &mut tar::Builder<impl Write>,
    directory: &Path,
    prefix: &str,
    rules: &IgnoreRules,
) -> std::io::Result<()> {
    let mut entries = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let kind = entry.file_type()?;
        let ignored = name == DOCKERIGNORE || rules.ignores(&name);
        if kind.is_dir() {
            // An ignored directory is not added to the tar archive. But its contents may still be
            // searched, because a `!` pattern in `.dockerignore` can include a file inside it.
            if !ignored {
                archive.append_dir(&name, entry.path())?;
            }
            if !ignored || rules.may_reinclude_files_inside(&name) {
                append_directory_contents(archive, &entry.path(), &format!("{name}/"), rules)?;
            }
        } else if !ignored && (kind.is_file() || kind.is_symlink()) {
            archive.append_path_with_name(entry.path(), &name)?;
        }
    }
    Ok(())
}

/// The patterns of a `.dockerignore` file. The last pattern that matches a path decides whether the
/// path is ignored.
#[derive(Debug, Default)]
struct IgnoreRules {
    /// The patterns in file order. The `bool` is true if the pattern excludes paths, and false if
    /// it starts with `!`.
    patterns: Vec<(Regex, bool)>,
    /// For each pattern that starts with `!`, the part before the first wildcard.
    exception_prefixes: Vec<String>,
}

impl IgnoreRules {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut rules = Self::default();
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let exception = line.strip_prefix('!');
            let parts = exception.unwrap_or(line).trim().split('/');
            let pattern = Vec::from_iter(parts.filter(|part| !matches!(*part, "" | "."))).join("/");
            let regex = Regex::new(&pattern_to_regex(&pattern)).ok();
            let regex = regex
                .with_context(|| format!("{line} in {DOCKERIGNORE} is not a valid pattern"))?;
            rules.patterns.push((regex, exception.is_none()));
            let start = exception.and(pattern.split(['*', '?', '[', '\\']).next());
            rules.exception_prefixes.extend(start.map(str::to_owned));
        }
        Ok(rules)
    }

    fn ignores(&self, path: &str) -> bool {
        let decisive = self.patterns.iter().rev().find(|(pattern, _)| pattern.is_match(path));
        decisive.is_some_and(|(_, excludes)| *excludes)
    }

    /// Returns whether a `!` pattern may match a path inside `dir`. In `.dockerignore`, such a
    /// pattern brings back files that other patterns exclude. If no such pattern can match, an
    /// ignored directory is never opened, because it may be huge or belong to another user.
    fn may_reinclude_files_inside(&self, dir: &str) -> bool {
        self.exception_prefixes.iter().any(|start| start.starts_with(dir) || dir.starts_with(start))
    }
}

/// Converts a `.dockerignore` pattern into a regular expression. The expression matches the paths
/// that the pattern matches, and everything inside them.
fn pattern_to_regex(mut pattern: &str) -> String {
    const WILDCARDS: [(&str, &str); 4] =
        [("**/", "(.*/)?"), ("**", ".*"), ("*", "[^/]*"), ("?", "[^/]")];
    let mut regex = String::from("^");
    while !pattern.is_empty() {
        if let Some((wildcard, replacement)) =
            WILDCARDS.iter().find(|entry| pattern.starts_with(entry.0))
        {
            regex.push_str(replacement);
            pattern = &pattern[wildcard.len()..];
        } else if pattern.starts_with('[') {
            let end = pattern.find(']').map_or(pattern.len(), |index| index + 1);
            regex.push_str(&pattern[..end]);
            pattern = &pattern[end..];
        } else {
            let mut remaining = pattern.strip_prefix('\\').unwrap_or(pattern).chars();
            regex.push_str(&regex::escape(&String::from_iter(remaining.next())));
            pattern = remaining.as_str();
        }
    }
    regex + "(/|$)"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_matching_pattern_decides() {
        let rules = IgnoreRules::parse(
            "# note\n*.log\ntarget\n**/node_modules\n/docs/*.md\n!docs/README.md\n",
        )
        .unwrap();
        let cases = [
            ("a.log", true),
            ("sub/a.log", false),
            ("target", true),
            ("target/debug/a", true),
            ("x/y/node_modules/z", true),
            ("node_modules", true),
            ("docs/a.md", true),
            ("docs/README.md", false),
            ("src/main.rs", false),
        ];
        for (path, expected) in cases {
            assert_eq!(rules.ignores(path), expected, "{path}");
        }
    }

    #[test]
    fn the_context_has_the_files_and_the_dockerfile() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("src")).unwrap();
        for (name, text) in
            [("Dockerfile", "FROM x"), ("src/a", ""), ("b.log", ""), (".dockerignore", "*.log")]
        {
            std::fs::write(root.path().join(name), text).unwrap();
        }
        std::fs::File::create(root.path().join("src/a")).unwrap().set_len(1 << 16).unwrap();
        let mut packed = Vec::new();
        pack_build_context(root.path(), None, &mut packed).unwrap();
        assert!(packed.len() > 1 << 16, "holes are filled");
        let mut archive = tar::Archive::new(packed.as_slice());
        let names = archive
            .entries()
            .unwrap()
            .map(|entry| entry.unwrap().path().unwrap().display().to_string());
        let names: Vec<String> = names.collect();
        assert_eq!(names, [DOCKERFILE, ".dockerignore", "Dockerfile", "src", "src/a"]);
        assert!(
            pack_build_context(root.path(), Some(Path::new("/no/such")), std::io::sink()).is_err()
        );
    }

    #[test]
    fn patterns_have_dockers_syntax() {
        for (text, path, expected) in [
            ("*.py[co]", "a.pyc", true),
            ("*.py[co]", "a.py", false),
            ("**.pem", "keys/a.pem", true),
            ("\u{feff}.env", ".env", true),
            ("*\n! src", "src/a", false),
            ("\\#a", "#a", true),
            ("logs/**", "logs", false),
        ] {
            assert_eq!(IgnoreRules::parse(text).unwrap().ignores(path), expected, "{text} {path}");
        }
        assert!(IgnoreRules::parse("a[").is_err());
        let rules = IgnoreRules::parse("*\n!src/*/a").unwrap();
        assert_eq!(
            ["src", "src/b", "data"].map(|dir| rules.may_reinclude_files_inside(dir)),
            [true, true, false]
        );
    }
}
